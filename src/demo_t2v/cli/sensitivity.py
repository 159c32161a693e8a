"""The `demo-t2v evaluate sensitivity` command, which reproduces DEMO's pilot study."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.table import Table

from demo_t2v.cli.options import check_png_path
from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.tables import print_tables
from demo_t2v.config.metavars import PathMetavar
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.limits import MAX_SYNTHETIC_PROMPTS
from demo_t2v.core.path_checks import check_writable
from demo_t2v.loaders.built_in import BUILT_IN, DEFAULT_MODEL
from demo_t2v.synthetic import DATASET_NAMES

if TYPE_CHECKING:
    from demo_t2v.evaluation.sensitivity import Sensitivity
    from demo_t2v.evaluation.statistics import Estimate


def sensitivity(
    model: Annotated[
        list[str] | None,
        typer.Option(
            metavar=PathMetavar("NAME|FOLDER|HUB_ID"),
            show_default=DEFAULT_MODEL,
            help="Model whose text encoders to evaluate. Can be repeated.",
        ),
    ] = None,
    clip: Annotated[
        list[str] | None,
        typer.Option(
            metavar=PathMetavar("FOLDER|HUB_ID"),
            help="CLIP model in transformers format. Can be repeated.",
        ),
    ] = None,
    words: Annotated[
        str | None,
        typer.Option(
            metavar=PathMetavar("NAME|FILE.yaml"),
            show_default="matches the built-in model, otherwise english",
            help=f"Word lists: english, paper, {', '.join(DATASET_NAMES)} or a YAML file.",
        ),
    ] = None,
    groups: Annotated[
        int,
        typer.Option(min=2, max=MAX_SYNTHETIC_PROMPTS, help="Prompt groups per part of speech."),
    ] = 32,
    seed: Annotated[int, typer.Option(min=0, help="Seed for sampling the words.")] = 0,
    out: Annotated[
        Path | None,
        typer.Option(metavar=PathMetavar("FILE.json"), help="Save the results as JSON."),
    ] = None,
    plot: Annotated[
        Path | None, typer.Option(metavar=PathMetavar("FILE.png"), help="Save a bar chart.")
    ] = None,
) -> None:
    """Measure how sensitive text encoders are to nouns, verbs and other parts of speech."""
    from demo_t2v.evaluation.results import check_output
    from demo_t2v.evaluation.word_lists import read_word_lists

    if plot is not None:
        check_png_path("--plot", plot)
    if out is not None:
        check_output(out, [words, *(model or ()), *(clip or ())])
        check_writable(out)
    models = list(model or ([] if clip else [DEFAULT_MODEL]))
    name = words or _choose_word_lists(models)
    lists = read_word_lists(name)

    from demo_t2v.evaluation.charts import draw_bar_chart
    from demo_t2v.evaluation.sensitivity import (
        TextEncoders,
        measure_sensitivity,
        save_sensitivities,
    )

    encoders = [TextEncoders.from_model(item) for item in models]
    encoders += [TextEncoders.from_clip(item) for item in clip or ()]
    with progress_bar("groups", len(encoders) * len(lists.parts) * groups) as bar:
        results = measure_sensitivity(
            encoders, lists, groups=groups, seed=seed, on_group=bar.advance
        )
    by_encoder: dict[str, list[Sensitivity]] = {}
    for item in results:
        by_encoder.setdefault(item.encoder, []).append(item)
    try:
        if out is not None:
            save_sensitivities(results, encoders, name, lists, seed, out)
        if plot is not None:
            parts = [f"{item.part}\n({item.describes})" for item in by_encoder[results[0].encoder]]
            series = {
                encoder: [item.cosine for item in rows] for encoder, rows in by_encoder.items()
            }
            title = "Cosine distance between [eot] embeddings by part of speech"
            with atomic_write(plot) as partial:
                draw_bar_chart(parts, series, title).save(partial, "PNG", optimize=True)
    finally:  # print the finished results even if the disk is full
        print_tables(_make_table(name, by_encoder))


def _choose_word_lists(models: Sequence[str]) -> str:
    """Choose the word lists for the first built-in model in `models`, defaulting to `english`."""
    from demo_t2v.synthetic.dataset import find_model_dataset  # keeps numpy out of --help

    datasets = (find_model_dataset(BUILT_IN[model]) for model in models if model in BUILT_IN)
    return next((dataset.name for dataset in datasets if dataset), "english")


def _make_table(words: str, by_encoder: Mapping[str, Sequence[Sensitivity]]) -> Table:
    table = Table("encoder", "part of speech", "1 - cosine", "relative L2")
    table.title = f"Sensitivity with 95% confidence intervals (words: {words})"
    for encoder, sensitivities in by_encoder.items():
        for number, item in enumerate(sensitivities):
            cells = map(_format_estimate, (item.cosine, item.relative_l2))
            table.add_row("" if number else encoder, f"{item.part} ({item.describes})", *cells)
    return table


def _format_estimate(estimate: Estimate) -> str:
    if estimate.interval is None:  # a single group, or identical values
        return f"{estimate.value:#.3g}"
    low, high = estimate.interval
    return f"{estimate.value:#.3g} ({low:#.3g} to {high:#.3g})"
