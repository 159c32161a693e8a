"""The `demo-t2v card` command, which writes a Hugging Face model card."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def card(
    folder: Annotated[
        Path,
        typer.Argument(
            help="Model folder (contains model_index.json), or a LoRA's folder or file."
        ),
    ],
    repo: Annotated[
        str | None, typer.Option(metavar="ORG/NAME", help="Hub repository ID of the model.")
    ] = None,
    license: Annotated[  # noqa: A002
        str | None, typer.Option(metavar="NAME", help="Hub license identifier, such as mit.")
    ] = None,
    base_model: Annotated[
        str | None, typer.Option(metavar="ORG/NAME", help="Hub repository ID of the base model.")
    ] = None,
    data: Annotated[
        str | None,
        typer.Option(metavar="TEXT", help="Description of the training data, in Markdown."),
    ] = None,
    config: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Training config (YAML).")
    ] = None,
    scores: Annotated[
        Path | None,
        typer.Option(metavar="FILE.json", help="Scores from `evaluate synthetic --out`."),
    ] = None,
    samples: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Folder of sample videos written by `generate`."),
    ] = None,
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Overwrite an existing card.")
    ] = False,
) -> None:
    """Write a Hugging Face model card for a model or LoRA to FOLDER/README.md.

    The card is built from the model's files and the options below, and empty sections are omitted.
    Prints the paths of the written files.
    """
    from demo_t2v.evaluation.model_card import ModelCardInfo, write_model_card

    info = ModelCardInfo(repo, license, base_model, data, config, scores, samples)
    for file in write_model_card(folder, info, overwrite):
        typer.echo(file)
