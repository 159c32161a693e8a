"""`demo-t2v download`: fetch the official weights."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer


class PublishedModel(StrEnum):
    """The models with official weights."""

    base = "base"
    demo = "demo"


def download(
    models: Annotated[
        list[PublishedModel] | None,
        typer.Argument(
            help="Models to download: base, demo or both (default: demo).",
            show_default=False,
        ),
    ] = None,
    to: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="Save to FOLDER/modelscopet2v and FOLDER/demo, the layout of the official code.",
        ),
    ] = None,
) -> None:
    """Download the official weights to the Hugging Face cache.

    Resumes an interrupted download and prints the file paths. Afterward, load the weights with
    `--model Ryan-PR/DEMO` or the base model's repository ID.
    """
    from demo_t2v.model_zoo.convert.download import HUB_FILES, describe_licenses
    from demo_t2v.model_zoo.convert.download import download as download_files
    from demo_t2v.model_zoo.convert.folder_download import download_to

    files: dict[str, tuple[str, ...]] = {}
    for model in models or [PublishedModel.demo]:
        for repository, names in HUB_FILES[model.value].items():
            files[repository] = tuple(dict.fromkeys((*files.get(repository, ()), *names)))
    for line in describe_licenses(files):
        typer.echo(line, err=True)
    for file in download_files(files) if to is None else download_to(to, files):
        typer.echo(file)
