"""The options and the output that the commands that score folders of videos share."""

from __future__ import annotations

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

METRIC_OPTIONS: Final = get_schema_options(FeatureExtractorConfig)
"""The options that select the metric networks, for `add_config_options(more=...)`."""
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
    """Print the scores side by side, the paired tests, and the paths of the written files."""
    from demo_t2v.evaluation.report.rendering import build_section_tables  # imports numpy
    from demo_t2v.evaluation.results import build_results_table, format_missing_metrics

    if len(scores.results) == 1:
        print_tables(build_results_table(scores.results[0]))
    else:
        for section in scores.sections:
            for content in build_section_tables(section):
                table = Table(*content.head)
                for row in content.rows:
                    table.add_row(*row)
                print_tables(table)
            print_tables(*section.untested)
        print_tables(*format_missing_metrics(m for item in scores.results for m in item.metrics))
    for file in scores.files:
        typer.echo(file)
