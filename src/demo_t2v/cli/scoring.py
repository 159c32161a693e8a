"""The options and the output that the commands that score folders of videos share."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from rich.cells import cell_len
from rich.console import Console
from rich.table import Column, Table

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
_MAX_LABEL_WIDTH: Final = 30
_NUMBER_WIDTH: Final = len("0.0001234 *")
_CELL_PADDING: Final = 3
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
    label_width = min(max(cell_len(item.subject) for item in section.columns), _MAX_LABEL_WIDTH)
    widths = {name: max(_NUMBER_WIDTH, *map(len, name.split())) for name in section.metrics}
    for names in _split_to_fit(widths, Console().width - label_width - _CELL_PADDING - 1):
        table = Table(Column(width=label_width))
        for name in names:
            table.add_column(f"{name} {section.metrics[name]}".strip(), width=widths[name])
        for item in section.columns:
            pair = format_pair(item, section.columns[0])
            values = {name: format_number(found.value) for name, found in item.estimates.items()}
            cells = (values.get(name, "-") + " *" * ((name, pair) in significant) for name in names)
            table.add_row(item.subject, *cells)
        yield table


def _split_to_fit(widths: Mapping[str, int], available: int) -> list[list[str]]:
    """Divide the metrics into tables that fit the terminal without breaking a word."""
    tables: list[list[str]] = []
    for name in widths:
        if tables and sum(widths[key] + _CELL_PADDING for key in (*tables[-1], name)) <= available:
            tables[-1].append(name)
        else:
            tables.append([name])
    return tables
