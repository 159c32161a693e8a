"""Keep the results of different versions of the default flow estimator apart."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from demo_t2v.evaluation.extractors import DEFAULT_FLOW, FLOW_VERSION_KEY
from demo_t2v.evaluation.results import EvaluationResults, MetricResult


def separate_flow_versions(
    files: Sequence[tuple[Path, EvaluationResults]],
) -> list[tuple[Path, EvaluationResults]]:
    """Rename the flow metrics of all but the newest version, so that they get their own rows."""
    newest = max((get_flow_version(item) for _, item in files), default=0)
    separated = []
    for file, item in files:
        version = get_flow_version(item)
        labeled = _label_version(item, version) if 0 < version < newest else item
        if version == 1:
            note = (
                f"the {DEFAULT_FLOW} metrics come from the old estimator (v1), which counts "
                "flicker as motion. Evaluate the videos again to compare them with new results"
            )
            labeled = replace(labeled, notes=[*item.notes, note])
        separated.append((file, labeled))
    return separated


def get_flow_version(results: EvaluationResults) -> int:
    """Return the estimator's version, or 0 if no metric used it. Version 1 was not recorded."""
    for metric in filter(_uses_default_flow, results.metrics):
        version = metric.depends_on.get(FLOW_VERSION_KEY)
        return version if isinstance(version, int) else 1
    return 0


def _uses_default_flow(metric: MetricResult) -> bool:
    return metric.name.endswith(f" ({DEFAULT_FLOW})")


def _label_version(results: EvaluationResults, version: int) -> EvaluationResults:
    """Add the version to the flow metrics' names, as in `flow score v1 (Lucas-Kanade)`."""

    def rename(name: str) -> str:
        return name.replace(f" ({DEFAULT_FLOW})", f" v{version} ({DEFAULT_FLOW})")

    return replace(
        results,
        metrics=[replace(metric, name=rename(metric.name)) for metric in results.metrics],
        videos=[{rename(key): value for key, value in row.items()} for row in results.videos],
    )
