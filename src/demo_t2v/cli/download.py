"""`demo-t2v download`: fetch the official weights."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from demo_t2v.cli.progress import progress_bar
from demo_t2v.config.metavars import PathMetavar
from demo_t2v.core.errors import UserError


class OfficialModel(StrEnum):
    """The pretrained models that the official code uses."""

    base = "base"
    demo = "demo"
    raft = "raft"


def download(
    models: Annotated[
        list[OfficialModel] | None,
        typer.Argument(
            help="Models to download: base, demo or raft (default: demo). base includes raft, the "
            "optical flow model used for training.",
            show_default=False,
        ),
    ] = None,
    to: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("FOLDER"),
            help="Save to FOLDER/modelscopet2v and FOLDER/demo, the layout of the official code.",
        ),
    ] = None,
) -> None:
    """Download the official weights to the Hugging Face cache.

    Skips complete files and prints the file paths. With `--to`, an interrupted file also resumes.
    Afterward, load the weights with `--model Ryan-PR/DEMO` or the base model's repository ID.
    RAFT's weights always go to the torch.hub cache.
    """
    with progress_bar("starting", None):
        from demo_t2v.losses.raft_weights import download_default_weights
        from demo_t2v.weights.convert.download import HUB_FILES, DownloadError, describe_licenses
        from demo_t2v.weights.convert.download import download as download_files
        from demo_t2v.weights.convert.folder_download import download_to_folder

    requested = models or [OfficialModel.demo]
    files: dict[str, tuple[str, ...]] = {}
    for model, repositories in HUB_FILES.items():
        if OfficialModel(model) in requested:
            for repository, names in repositories.items():
                files[repository] = tuple(dict.fromkeys((*files.get(repository, ()), *names)))
    for line in describe_licenses(files):
        typer.echo(line, err=True)
    failure = None
    try:
        for file in download_to_folder(to, files) if to and files else download_files(files):
            typer.echo(file)
    except DownloadError as error:  # RAFT's weights come from another host
        failure = error
    if OfficialModel.raft in requested and failure is None:
        typer.echo(download_default_weights())
    elif {OfficialModel.base, OfficialModel.raft} & {*requested}:
        try:
            typer.echo(f"RAFT's weights are in {download_default_weights()}.", err=True)
        except UserError as error:
            typer.echo(f"{error} Generating videos does not need RAFT.", err=True)
    if failure is not None:
        raise failure
