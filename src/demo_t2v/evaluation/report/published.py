"""Quote the paper's results next to measured results."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import yaml

from demo_t2v.core.base_paths import ASSETS_FOLDER
from demo_t2v.core.errors import EvaluationError
from demo_t2v.evaluation.extractors import PAPER_CLIP
from demo_t2v.evaluation.results import EvaluationResults, MetricResult, group_notes_by_text
from demo_t2v.evaluation.statistics import Estimate

PAPER: Final = ASSETS_FOLDER / "published" / "demo.yaml"
"""Result tables from the DEMO paper (arXiv 2410.24219)."""


def quote_paper(
    results: Sequence[EvaluationResults], benchmark: str, is_requested: bool
) -> tuple[list[EvaluationResults], list[str]]:
    """Return a column for each model in the paper's table for `benchmark`, and notes on them.

    If the paper has no such table, both lists are empty, or EvaluationError is raised if
    `is_requested` is set.
    """
    published = yaml.safe_load(PAPER.read_text(encoding="utf-8"))
    table = published["benchmarks"].get(benchmark)
    if table is None and is_requested:
        known = ", ".join(published["benchmarks"])
        raise EvaluationError(
            f"There are no published results for --quote {benchmark}. Choose one of: {known}."
        )
    if table is None:
        return [], []
    rows = table["metrics"]
    columns = [
        _build_column(model, {name: row["values"][index] for name, row in rows.items()})
        for index, model in enumerate(published["models"])
    ]
    notes = [
        f"Quoted: {published['source']}, {table['table']}. These values were not measured here, "
        "and the evaluation setup may differ."
    ]
    notes += group_notes_by_text((name, row["note"]) for name, row in rows.items() if "note" in row)
    notes += _describe_other_networks(rows, results)
    notes += _describe_video_counts(rows, results)
    return columns, notes


def _build_column(model: str, values: Mapping[str, float]) -> EvaluationResults:
    metrics = [MetricResult(name, Estimate(value, None, 0), {}) for name, value in values.items()]
    return EvaluationResults(f"{model} (quoted)", "", {}, metrics, [], {})


def _describe_other_networks(
    rows: Iterable[str], results: Sequence[EvaluationResults]
) -> list[str]:
    """Explain why a CLIP metric has two rows, which a local copy of the paper's CLIP causes too."""
    measured = {name for item in results for name in item.estimates}
    return group_notes_by_text(
        (name, "A measured value shares this row only if its network is given by this Hub ID.")
        for name in rows
        if PAPER_CLIP in name
        and name not in measured
        and any(other.startswith(name.partition(PAPER_CLIP)[0]) for other in measured)
    )


def _describe_video_counts(
    rows: Mapping[str, Mapping[str, Any]], results: Sequence[EvaluationResults]
) -> list[str]:
    """Return notes on the metrics for which the paper generated another number of videos."""
    count = len(results[0].videos)  # comparable results have the same number
    return group_notes_by_text(
        (name, f"The paper generated {row['videos']:,} videos, but these results have {count:,}.")
        for name, row in rows.items()
        if row.get("videos", count) != count
    )
