"""The options and the output that the commands that score folders of videos share."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from rich.table import Table

from demo_t2v.cli.options import collect_explicit_options
from demo_t2v.cli.terminal import print_tables
from demo_t2v.config import load
from demo_t2v.config.inference import get_schema_options
from demo_t2v.core.limits import MAX_RESOLUTION
from demo_t2v.evaluation.benchmark_config import FeatureExtractorConfig

if TYPE_CHECKING:
    from demo_t2v.evaluation.folder_scores import FolderScores
    from demo_t2v.evaluation.report.sections import Section

METRIC_OPTIONS: Final = get_schema_options(FeatureExtractorConfig)
"""The options that select the metric networks, for `add_config_options(more=...)`."""
_METRICS_PER_TABLE: Final = 4  # fits 80 characters
RealVideos = Annotated[
    Path | None, typer.Option(metavar="FOLDER", help="Real reference videos to compare with.")
]
Resolution = Annotated[
    int | None,
    typer.Option(
        min=1, max=MAX_RESOLUTION, help="Score clips of this size in pixels, at --frames and --fps."
    ),
]


def pop_metric_options(options: dict[str, Any]) -> FeatureExtractorConfig:
    """Remove the `METRIC_OPTIONS` from a command's options, and return them as a config."""
    flags = collect_explicit_options({k: options.pop(k) for k in METRIC_OPTIONS}, METRIC_OPTIONS)
    networks: FeatureExtractorConfig = load(FeatureExtractorConfig, None, (), flags)
    return networks


def print_scores(scores: FolderScores) -> None:
    """Print the scores of all columns, and the paths of the written files."""
    from demo_t2v.evaluation.results import build_results_table, format_missing_metrics  # numpy

    if len(scores.results) == 1:
        print_tables(build_results_table(scores.results[0]))
    else:
        for section in scores.sections:
            legend = f"* differs significantly from {section.columns[0].subject} (p < 0.05)."
            print_tables(*_build_tables(section), *[legend] * bool(section.tests))
            print_tables(*section.untested)
        print_tables(*format_missing_metrics(m for item in scores.results for m in item.metrics))
    for file in scores.files:
        typer.echo(file)


def _build_tables(section: Section) -> Iterator[Table]:
    """Yield tables with one row for each of the report's columns, without the intervals."""
    from demo_t2v.evaluation.report.rendering import format_number
    from demo_t2v.evaluation.report.sections import format_pair
    from demo_t2v.evaluation.statistics import ALPHA

    significant = {(metric, pair) for metric, pair, test in section.tests if test.p < ALPHA}
    metrics = [*section.metrics]
    for start in range(0, len(metrics), _METRICS_PER_TABLE):
        names = metrics[start : start + _METRICS_PER_TABLE]
        table = Table("", *(f"{name} {section.metrics[name]}".strip() for name in names))
        for item in section.columns:
            pair = format_pair(item, section.columns[0])
            values = {name: format_number(found.value) for name, found in item.estimates.items()}
            cells = (values.get(name, "-") + " *" * ((name, pair) in significant) for name in names)
            table.add_row(item.subject, *cells)
        yield table
