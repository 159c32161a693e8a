"""The command `demo-t2v evaluate sensitivity`: the pilot study of DEMO."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.table import Table

from demo_t2v.cli.options import check_picture
from demo_t2v.cli.terminal import print_tables, progress
from demo_t2v.core.atomic_io import atomic_write, check_writable
from demo_t2v.loaders.model_folder import BUILT_IN

if TYPE_CHECKING:
    from demo_t2v.evaluation.sensitivity import Sensitivity
    from demo_t2v.evaluation.statistics import Estimate


def sensitivity(
    model: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME|FOLDER|HUB_ID",
            show_default="sprites",
            help="A model, whose text encoders are measured. Repeatable.",
        ),
    ] = None,
    clip: Annotated[
        list[str] | None,
        typer.Option(metavar="FOLDER|HUB_ID", help="A CLIP of transformers. Repeatable."),
    ] = None,
    words: Annotated[
        str | None,
        typer.Option(
            metavar="english|sprites|FILE.yaml",
            show_default="sprites for the built-in models, else english",
            help="Templates and words.",
        ),
    ] = None,
    groups: Annotated[int, typer.Option(min=2, help="Groups of each part of speech.")] = 32,
    seed: Annotated[int, typer.Option(min=0, help="Seed of the groups' words.")] = 0,
    out: Annotated[Path | None, typer.Option(metavar="FILE.json", help="Report to write.")] = None,
    plot: Annotated[Path | None, typer.Option(metavar="FILE.png", help="Chart to write.")] = None,
) -> None:
    """Measure how much text encoders change with nouns, verbs and other parts of speech."""
    from demo_t2v.evaluation.word_lists import read_word_lists

    if plot is not None:
        check_picture("--plot", plot)
    if out is not None:
        check_writable(out)
    models = list(model or ([] if clip else ["sprites"]))
    name = words or ("sprites" if set(models) & BUILT_IN.keys() else "english")
    lists = read_word_lists(name)

    from demo_t2v.evaluation.charts import bar_chart
    from demo_t2v.evaluation.sensitivity import (
        Encoders,
        measure_sensitivity,
        save_sensitivities,
    )

    encoders = [Encoders.of_model(each) for each in models]
    encoders += [Encoders.of_clip(each) for each in clip or ()]
    with progress("groups", len(encoders) * len(lists.parts) * groups) as bar:
        found = measure_sensitivity(encoders, lists, groups=groups, seed=seed, on_group=bar.advance)
    if out is not None:
        save_sensitivities(found, encoders, name, lists, seed, out)
    by_encoder: dict[str, list[Sensitivity]] = {}
    for each in found:
        by_encoder.setdefault(each.encoder, []).append(each)
    if plot is not None:
        parts = [f"{each.part}\n({each.describes})" for each in by_encoder[found[0].encoder]]
        series = {encoder: [each.cosine for each in own] for encoder, own in by_encoder.items()}
        title = "1 - cosine between [eot] states, by the part that differs"
        with atomic_write(plot) as partial:
            bar_chart(parts, series, title).save(partial, "PNG", optimize=True)
    print_tables(_table(name, by_encoder))


def _table(words: str, by_encoder: Mapping[str, Sequence[Sensitivity]]) -> Table:
    table = Table("encoder", "part of speech", "1 - cosine", "relative L2")
    table.title = f"Sensitivity, with 95 % intervals; words: {words}"
    for encoder, sensitivities in by_encoder.items():
        for number, each in enumerate(sensitivities):
            figures = map(_shown, (each.cosine, each.relative_l2))
            table.add_row("" if number else encoder, f"{each.part} ({each.describes})", *figures)
    return table


def _shown(figure: Estimate) -> str:
    if figure.interval is None:  # of one group, or of equal values
        return f"{figure.value:.2g}"
    low, high = figure.interval
    return f"{figure.value:.2g} ({low:.2g} to {high:.2g})"
