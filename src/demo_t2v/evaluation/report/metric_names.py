"""Rename metrics so that they share a row of a report exactly if they measure the same thing."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from demo_t2v.evaluation.extractors import DEFAULT_FLOW, FLOW_VERSION_KEY, PAPER_CLIP
from demo_t2v.evaluation.metrics import MOTION_SIMILARITY
from demo_t2v.evaluation.results import EvaluationResults, MetricResult

_NAME_KEYS: Final = ("clip", "clip-fid", "dino", "weights")
"""The keys of `depends_on` that hold the name of a folder, a file or a Hub repository."""


def unify_extractor_names(
    files: Sequence[tuple[Path, EvaluationResults]],
) -> list[tuple[Path, EvaluationResults]]:
    """Rename each feature extractor after the first one whose weights have the same hashes.

    The Hub name of the paper's CLIP takes precedence, so that its metrics keep the quoted rows.
    """
    first_names = {
        _format_hashes(metric): PAPER_CLIP
        for _, item in files
        for metric in item.metrics
        if PAPER_CLIP in metric.depends_on.values()
    }
    unified = []
    for file, item in files:
        renamed = {metric.name: _rename(metric, first_names) for metric in item.metrics}
        names = {old: metric.name for old, metric in renamed.items()}
        rows = [{names.get(key, key): value for key, value in row.items()} for row in item.videos]
        unified.append((file, replace(item, metrics=[*renamed.values()], videos=rows)))
    return unified


def _rename(metric: MetricResult, first_names: dict[str, str]) -> MetricResult:
    """Apply the name that `first_names` has for the metric's weights, or add the metric's own."""
    settings = metric.depends_on
    key = next((key for key in _NAME_KEYS if key in settings), None)
    if key is None or not settings.get("sha256"):
        return metric
    first = first_names.setdefault(_format_hashes(metric), settings[key])
    name = metric.name.replace(f" ({settings[key]})", f" ({first})")
    return replace(metric, name=name, depends_on={**settings, key: first})


def _format_hashes(metric: MetricResult) -> str:
    return json.dumps(metric.depends_on.get("sha256"), sort_keys=True)


def separate_flow_versions(
    files: Sequence[tuple[Path, EvaluationResults]],
) -> list[tuple[Path, EvaluationResults]]:
    """Rename the flow metrics of all but the newest version, so that they get their own rows."""
    newest = max((get_flow_version(item) for _, item in files), default=0)
    separated = []
    for file, item in files:
        version = get_flow_version(item)
        labeled = _label_version(item, version) if 0 < version < newest else item
        separated.append((file, labeled))
    return separated


def get_flow_version(results: EvaluationResults) -> int:
    """Return the estimator's version, or 0 if no metric used it."""
    used = (metric for metric in results.metrics if FLOW_VERSION_KEY in metric.depends_on)
    return next((int(metric.depends_on[FLOW_VERSION_KEY]) for metric in used), 0)


def _label_version(results: EvaluationResults, version: int) -> EvaluationResults:
    """Add the version to the flow metrics' names, as in `flow score v1 (Lucas-Kanade)`."""
    results = _replace_in_names(results, MOTION_SIMILARITY, f"{MOTION_SIMILARITY} v{version}")
    return _replace_in_names(results, f" ({DEFAULT_FLOW})", f" v{version} ({DEFAULT_FLOW})")


def remove_version_label(metric: str) -> str:
    """Remove the version that `separate_flow_versions` added to a name without its variant."""
    return re.sub(r" v\d+$", "", metric)


def separate_motion_references(
    files: Sequence[tuple[Path, EvaluationResults]],
) -> list[tuple[Path, EvaluationResults]]:
    """Give motion similarity a row for each set of references, so the rest stays comparable."""
    keys = [_identify_references(item) for _, item in files]
    distinct = [key for key in dict.fromkeys(keys) if key]
    separated = []
    for (file, item), key in zip(files, keys, strict=True):
        name = MOTION_SIMILARITY
        if key and len(distinct) > 1:
            name += f" to set {distinct.index(key) + 1}"
        separated.append((file, _replace_in_names(item, MOTION_SIMILARITY, name)))
    return separated


def _identify_references(results: EvaluationResults) -> str:
    """Return the settings of motion similarity as text, or "" if the metric has no value."""
    for metric in results.metrics:
        if metric.name == MOTION_SIMILARITY and metric.figure:
            # `separate_flow_versions` tells the estimators apart.
            return json.dumps({**metric.depends_on, FLOW_VERSION_KEY: None}, sort_keys=True)
    return ""


def _replace_in_names(results: EvaluationResults, old: str, new: str) -> EvaluationResults:
    def rename(name: str) -> str:
        return name.replace(old, new)

    return replace(
        results,
        metrics=[replace(metric, name=rename(metric.name)) for metric in results.metrics],
        videos=[{rename(key): value for key, value in row.items()} for row in results.videos],
    )
