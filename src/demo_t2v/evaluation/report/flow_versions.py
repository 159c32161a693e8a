"""Keep the results of different versions of the default flow estimator apart."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from demo_t2v.evaluation.extractors import DEFAULT_FLOW, FLOW_VERSION_KEY
from demo_t2v.evaluation.results import EvaluationResults


def separate_flow_versions(
    files: Sequence[tuple[Path, EvaluationResults]],
) -> list[tuple[Path, EvaluationResults]]:
    """Rename the flow metrics of all but the newest version, so that they get their own rows."""
    newest = max((_get_flow_version(item) for _, item in files), default=0)
    separated = []
    for file, item in files:
        version = _get_flow_version(item)
        labeled = _label_version(item, version) if 0 < version < newest else item
        separated.append((file, labeled))
    return separated


def _get_flow_version(results: EvaluationResults) -> int:
    """Return the estimator's version, or 0 if no metric used it."""
    used = (metric for metric in results.metrics if metric.name.endswith(f" ({DEFAULT_FLOW})"))
    return next((int(metric.depends_on[FLOW_VERSION_KEY]) for metric in used), 0)


def _label_version(results: EvaluationResults, version: int) -> EvaluationResults:
    """Add the version to the flow metrics' names, as in `flow score v1 (Lucas-Kanade)`."""

    def rename(name: str) -> str:
        return name.replace(f" ({DEFAULT_FLOW})", f" v{version} ({DEFAULT_FLOW})")

    return replace(
        results,
        metrics=[replace(metric, name=rename(metric.name)) for metric in results.metrics],
        videos=[{rename(key): value for key, value in row.items()} for row in results.videos],
    )
