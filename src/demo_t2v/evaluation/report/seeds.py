"""Build the section of a comparison of training runs, with one column for each label."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from statistics import fmean
from typing import Any, Final

import numpy as np

from demo_t2v.evaluation.report.columns import Column
from demo_t2v.evaluation.report.comparable import describe_settings_mismatch
from demo_t2v.evaluation.report.sections import (
    Section,
    build_section,
    compare_with_baseline,
    format_pair,
)
from demo_t2v.evaluation.results import EvaluationResults, MetricResult, group_notes_by_text
from demo_t2v.evaluation.seed_tests import SeedValues, TTest, correct_t_tests, make_t_test
from demo_t2v.evaluation.statistics import (
    FIXED_CLASSES_NOTE,
    NO_INTERVAL_NOTE,
    RunEstimate,
    compute_mean_interval,
)
from demo_t2v.inference import sweep

Bounds = Mapping[str, tuple[float, float]]
"""The range of each metric that has one."""
_SEEDS_REMEDY: Final = "Pass at least two runs with different seeds as --run LABEL=FOLDER."


@dataclass(frozen=True)
class ScoredRun:
    """The results of one training run."""

    label: str
    seed: int | None
    """The training seed. It is known and unique if several runs have the label."""
    results: EvaluationResults
    is_shared: bool = False
    """True if all runs give these videos, as they do with a LoRA strength of 0."""


@dataclass(frozen=True)
class RunColumns:
    """The training runs that a comparison's folders come from."""

    columns: Sequence[sweep.Column]
    """The column of each folder."""
    notes: Sequence[str]
    """The report's notes on how the runs were trained."""

    def compare(
        self, results: Sequence[EvaluationResults], bounds: Bounds, size_remedy: str
    ) -> Section:
        """Build the report's section from the results of each column."""
        runs = [
            ScoredRun(column.group, column.run.seed if column.run else None, item, not column.run)
            for column, item in zip(self.columns, results, strict=True)
        ]
        return compare_runs(runs, self.notes, bounds, size_remedy)

    def list_fields(self) -> list[dict[str, Any]]:
        """Return the values that identify each column's run in the table of per-video scores."""
        return [
            {"label": column.group}
            | ({"run": column.run.run, "training seed": column.run.seed} if column.run else {})
            for column in self.columns
        ]


def compare_runs(
    runs: Sequence[ScoredRun], training: Sequence[str], bounds: Bounds, size_remedy: str = ""
) -> Section:
    """Test each label against the first, across training seeds if any label has several runs.

    `training` has the notes on how the runs were trained.
    """
    by_label: dict[str, list[ScoredRun]] = {}
    for run in runs:
        by_label.setdefault(run.label, []).append(run)
    if len(by_label) == len(runs):
        section = compare_with_baseline([run.results for run in runs], size_remedy)
        note = f"No test across training seeds, because each label has one run. {_SEEDS_REMEDY}"
        return section.with_caveats([*training, note])
    columns = [_pool_runs(label, own, bounds) for label, own in by_label.items()]
    found, untested = _make_tests(columns, by_label, size_remedy)
    corrected = correct_t_tests([test for *_, test in found])
    tests = [(metric, pair, test) for (metric, pair, _), test in zip(found, corrected, strict=True)]
    section = build_section("Scores", columns, tests, None, untested)
    notes = [*section.notes, "The sample videos and the figure show each label's first run."]
    return replace(section, notes=notes).with_caveats(training)


def _make_tests(
    columns: Sequence[Column], runs: Mapping[str, Sequence[ScoredRun]], size_remedy: str
) -> tuple[list[tuple[str, str, TTest]], list[str]]:
    """Return the tests against the baseline, and a note for each test that is impossible."""
    baseline, *others = columns
    if not others:
        return [], ["No test, because all runs have one label. Give another method another label."]
    tests, notes, skipped = [], [], []
    for column in others:
        start = f"{column.subject} is not tested against {baseline.subject}"
        if shared := [i.subject for i in (baseline, column) if runs[i.subject][0].is_shared]:
            remedy = " List another value first in --vary." if shared[0] == baseline.subject else ""
            notes.append(f"{start}, because all runs give the same videos for {shared[0]}.{remedy}")
            continue
        if single := [item.subject for item in (baseline, column) if item.runs == 1]:
            notes.append(f"{start}, because {single[0]} has only one run. {_SEEDS_REMEDY}")
            continue
        if problem := describe_settings_mismatch(baseline, column, size_remedy):
            notes.append(f"{start}. {problem}")
            continue
        for metric in dict.fromkeys((*baseline.estimates, *column.estimates)):
            if metric not in baseline.estimates or metric not in column.estimates:
                skipped.append((metric, f"{start}, because some runs have no value."))
                continue
            values = (_collect_values(runs[item.subject], metric) for item in (column, baseline))
            if test := make_t_test(*values):
                tests.append((metric, format_pair(column, baseline), test))
            else:
                reason = "their difference does not vary between seeds"
                skipped.append((metric, f"{start}, because {reason}."))
    return tests, [*notes, *group_notes_by_text(skipped)]


def _collect_values(runs: Sequence[ScoredRun], metric: str) -> SeedValues:
    return {run.seed or 0: run.results.estimates[metric].value for run in runs}


def _pool_runs(label: str, runs: Sequence[ScoredRun], bounds: Bounds) -> Column:
    """Average the runs of a label. The column has the videos of the first run."""
    results = [run.results for run in runs]
    pooled = replace(
        results[0],
        subject=label,
        settings=_keep_shared_settings(results),
        metrics=[_pool_metric(metric, results, bounds) for metric in results[0].metrics],
        notes=[*dict.fromkeys(note for item in results for note in item.notes)],
    )
    return Column(**vars(pooled), short_name=label, runs=len(runs))


def _pool_metric(
    metric: MetricResult, results: Sequence[EvaluationResults], bounds: Bounds
) -> MetricResult:
    estimates = [item.estimates[metric.name] for item in results if metric.name in item.estimates]
    if len(estimates) < len(results):
        return replace(metric, figure=None)
    values = np.array([estimate.value for estimate in estimates])
    interval = compute_mean_interval(values)
    own = dict.fromkeys(note for estimate in estimates for note in estimate.notes)
    notes = [note for note in own if not note.startswith((NO_INTERVAL_NOTE, FIXED_CLASSES_NOTE))]
    if interval is None:
        reason = "with one run" if len(values) == 1 else "whose runs all have the same value"
        notes.append(f"no confidence interval for a label {reason}")
    extra = {
        key: fmean(estimate.extra[key] for estimate in estimates)
        for key in estimates[0].extra
        if all(key in estimate.extra for estimate in estimates)
    }
    count = min(estimate.count for estimate in estimates)
    mean = RunEstimate(float(values.mean()), interval, count, extra, notes)
    return replace(metric, figure=mean.clip_interval(*bounds.get(metric.name, (-inf, inf))))


def _keep_shared_settings(results: Sequence[EvaluationResults]) -> dict[str, Any]:
    """Drop the settings that describe only one of the runs, such as its weights."""
    settings = _intersect([item.settings for item in results])
    if generation := results[0].settings.get("generation"):
        shared = _intersect([item.settings.get("generation", {}) for item in results])
        mixed = [*settings.get("mixed_settings", ()), *(k for k in generation if k not in shared)]
        settings |= {"generation": shared, "mixed_settings": mixed or None}
    return settings


def _intersect(mappings: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    first, *others = mappings
    return {key: value for key, value in first.items() if all(o.get(key) == value for o in others)}
