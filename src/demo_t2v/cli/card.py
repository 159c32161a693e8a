"""The `demo-t2v card` command, which writes a Hugging Face model card."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from demo_t2v.config.metavars import PathMetavar


def card(
    folder: Annotated[
        Path,
        typer.Argument(help="Model folder, LoRA folder or file, or a finished run's folder."),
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
        Path | None,
        typer.Option(
            metavar=PathMetavar("FILE"),
            help="Training config (YAML), for weights outside their run folder.",
        ),
    ] = None,
    scores: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("FILE.json"), help="Scores from `evaluate synthetic --out`."
        ),
    ] = None,
    samples: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("DIR"), help="Folder of sample videos written by `generate`."
        ),
    ] = None,
    prompt: Annotated[
        str | None,
        typer.Option(metavar="TEXT", help="Example prompt. Defaults to that of the first sample."),
    ] = None,
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Overwrite an existing card.")
    ] = False,
) -> None:
    """Write a Hugging Face model card for a model or LoRA to FOLDER/README.md.

    The card is built from the model's files, the settings that its run recorded and the options
    below. A config that contradicts the run is refused. Prints the paths of the written files.
    """
    from demo_t2v.evaluation.model_card import ModelCardInfo, write_model_card

    info = ModelCardInfo(repo, license, base_model, data, config, scores, samples, prompt)
    for file in write_model_card(folder, info, overwrite):
        typer.echo(file)
