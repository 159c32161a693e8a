"""Assemble a report's content: results by model, published results, and paired tests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from pathlib import Path
from typing import Any, Final, Self

from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.file_names import sort_paths
from demo_t2v.data.file_types import strip_media_extension
from demo_t2v.evaluation.metrics import AMONG_REFERENCES
from demo_t2v.evaluation.metrics.metric import Better
from demo_t2v.evaluation.paired_tests import (
    PairedTestResult,
    PairedValues,
    describe_prompt_shortage,
    run_paired_tests,
)
from demo_t2v.evaluation.report.columns import Column, hide_local_paths
from demo_t2v.evaluation.report.comparable import (
    check_real_clips,
    describe_encodings,
    describe_frame_counts,
    describe_reading_differences,
    describe_settings_mismatch,
    merge_comparable_results,
    were_read_differently,
)
from demo_t2v.evaluation.report.metric_names import (
    separate_flow_versions,
    separate_motion_references,
    unify_extractor_names,
)
from demo_t2v.evaluation.report.published import quote_paper
from demo_t2v.evaluation.report.setting_notes import (
    describe_models,
    describe_setting_differences,
    have_same_weights,
)
from demo_t2v.evaluation.results import (
    EvaluationResults,
    MetricResult,
    group_notes_by_text,
    read_results,
    sort_rows,
)
from demo_t2v.evaluation.statistics import ALPHA, Estimate
from demo_t2v.evaluation.synthetic.score import (
    BENCHMARK_VERSION,
    REAL_CLIPS,
    is_score_report,
    read_report,
)

ARROWS: Final[Mapping[Better, str]] = {"higher": "↑", "lower": "↓", "": ""}
"""Arrows appended to metric names to show whether higher or lower is better."""
FIXED_WEIGHTS_NOTE: Final = (
    "The tests hold for these weights only. Training again with another training seed can change "
    "the scores as much, so they do not show that one training method is better."
)
_TARGET_DECIMALS: Final = 4
"""Smaller differences in the references' similarity are rounding errors."""


@dataclass(frozen=True)
class Section:
    """One table of a report: comparable measured results, plus any results quoted from papers."""

    title: str
    columns: Sequence[EvaluationResults]
    """The results in each column. The references and quoted results have no per-video values."""
    tests: Sequence[tuple[str, str, PairedTestResult]]
    """A (metric, `A minus B` label, test result) tuple for each tested pair of columns."""
    notes: Sequence[str]
    untested: Sequence[str] = ()
    """The `notes` that say why a column is not tested against the baseline."""
    caveats: Sequence[str] = ()
    """The `notes` that say what was compared, and what the tests do not show."""

    def with_caveats(self, caveats: Sequence[str]) -> Self:
        """Return a copy whose notes start with `caveats`."""
        return replace(self, notes=[*caveats, *self.notes], caveats=[*caveats, *self.caveats])

    @property
    def run_counts(self) -> list[int]:
        """The number of training runs in each column, or [] if no column averages runs."""
        counts = [item.runs if isinstance(item, Column) else 0 for item in self.columns]
        return counts if any(counts) else []

    def is_significant(self, metric: str, column: EvaluationResults) -> bool:
        """Return True if a column's value differs significantly from that of the first column."""
        pairs = format_pair(column, self.columns[0]), format_pair(self.columns[0], column)
        return any(m == metric and pair in pairs and test.p < ALPHA for m, pair, test in self.tests)

    @property
    def metrics(self) -> dict[str, str]:
        """A mapping from metric names to arrows that show whether higher or lower is better.

        The metrics are listed in display order.
        """
        found: dict[str, str] = {}
        for metric in (metric for column in self.columns for metric in column.metrics):
            if metric.figure:
                found.setdefault(metric.name, ARROWS[metric.better])
        return found


def make_sections(files: Sequence[Path], benchmark: str | None = None) -> list[Section]:
    """Build the report sections from result files and synthetic score files.

    The p-values of the paired tests are corrected for multiple comparisons across the whole report.

    Args:
        files: JSON files written by the `evaluate` commands.
        benchmark: Benchmark whose published results are quoted. Defaults to the benchmark that
            produced the results, if any.

    Raises:
        EvaluationError: If a file is unreadable or listed twice, the results are not comparable, or
            `benchmark` has no published results.
    """
    for number, file in enumerate(files):
        if file in files[:number]:
            raise EvaluationError(
                f"{file} was passed more than once. Pass each result file only once."
            )
    found = [(file, item) for file in files for item in read_results_or_scores(file)]
    found = unify_extractor_names(separate_flow_versions(separate_motion_references(found)))
    found = [(file, hide_local_paths(item)) for file, item in found]
    check_real_clips(found)
    scores = merge_comparable_results(
        (file, item) for file, item in found if "role" in item.settings
    )
    videos = merge_comparable_results(
        (file, item) for file, item in found if "role" not in item.settings
    )
    tables: list[tuple[str, list[Column], str | None]] = []
    if videos:
        tables.append(("Videos", videos, benchmark))
    elif benchmark is not None:
        raise EvaluationError(
            f"--quote {benchmark} needs at least one file with video metrics to compare against."
        )
    if scores:
        scores.sort(key=lambda item: item.settings["role"] == REAL_CLIPS)
        tables.append((f"Sprite score, version {BENCHMARK_VERSION}", scores, None))
    pairs = [_collect_paired_values([*combinations(results, 2)]) for _, results, _ in tables]
    tests = iter(run_paired_tests([values for item in pairs for *_, values in item]))
    return [
        build_section(
            title, results, [(metric, models, next(tests)) for metric, models, _ in item], name
        )
        for (title, results, name), item in zip(tables, pairs, strict=True)
    ]


def compare_with_baseline(results: Sequence[EvaluationResults], size_remedy: str = "") -> Section:
    """Build a section that tests each result against the first, if the two are comparable."""
    columns = [Column(**vars(item), short_name=item.subject) for item in results]
    baseline, *others = columns
    mismatches = [describe_settings_mismatch(baseline, item, size_remedy) for item in others]
    compared = [*zip(others, mismatches, strict=True)]
    pairs = _collect_paired_values([(item, baseline) for item, problem in compared if not problem])
    notes = [
        f"{item.subject} is not tested against {baseline.subject}. {problem}"
        for item, problem in compared
        if problem
    ]
    tests = []
    if shortage := describe_prompt_shortage([values for *_, values in pairs]):
        notes.append(shortage)
    else:
        outcomes = run_paired_tests([values for *_, values in pairs])
        tests = [(pair[0], pair[1], test) for pair, test in zip(pairs, outcomes, strict=True)]
    return build_section("Scores", columns, tests, None, notes)


def format_pair(one: EvaluationResults, other: EvaluationResults) -> str:
    """Return the label of the tests between two columns."""
    return f"{one.subject} minus {other.subject}"


def read_results_or_scores(file: Path) -> list[EvaluationResults]:
    """Read a result file or score file.

    A score file produces a separate result for each video source, such as the model or the
    baseline. Raises EvaluationError if the file is invalid.
    """
    if is_score_report(file):
        report = read_report(file)
        versions = report.versions if report.seed is None else {}  # only --videos reads files
        return [replace(subject.to_results(), versions=versions) for subject in report.subjects]
    results = read_results(file)
    paths = [Path(row.get("name", "")) for row in results.videos]
    is_alphabetical = all(path.name for path in paths) and paths == sort_paths(paths)
    return [sort_rows(results) if is_alphabetical else results]  # else it is the prompts' order


def match_videos_across_results(
    results: Sequence[EvaluationResults],
) -> list[tuple[str, list[Mapping[str, Any]]]]:
    """Find the videos that appear in every set of results.

    Each returned tuple holds a key and the matching row from each set. The key is the prompt or, if
    any video lacks a prompt, the file name without its extension. Videos with the same key are
    matched in order.
    """
    by_prompt = all(row.get("prompt") for item in results for row in item.videos)
    found: dict[tuple[str, int], list[Mapping[str, Any]]] = {}
    for item in results:
        uses: Counter[str] = Counter()
        for number, row in enumerate(item.videos):
            text = (
                row["prompt"] if by_prompt else strip_media_extension(str(row.get("name", number)))
            )
            found.setdefault((text, uses[text]), []).append(row)
            uses[text] += 1
    return [(text, rows) for (text, _), rows in found.items() if len(rows) == len(results)]


def build_section(
    title: str,
    results: Sequence[Column],
    tests: Sequence[tuple[str, str, PairedTestResult]],
    benchmark: str | None,
    mismatches: Sequence[str] = (),
) -> Section:
    """Build a section from results, tests and the benchmark's published results."""
    metrics = [metric for item in results for metric in item.metrics]
    length_notes = describe_frame_counts(results)
    short_names = [item.short_name for item in results]
    notes = [*mismatches, *describe_models(results, short_names)]
    notes += describe_setting_differences(results, short_names, has_length_note=bool(length_notes))
    notes += group_notes_by_text(
        (m.name, f"{note}.") for m in metrics if m.figure for note in m.figure.notes
    )
    notes += dict.fromkeys(f"{item.subject}: {text}." for item in results for text in item.notes)
    notes += length_notes
    notes += describe_encodings(results)
    differences = describe_reading_differences(results)
    notes += differences
    is_synthetic = "role" in results[0].settings
    if not is_synthetic and any(item.versions != results[0].versions for item in results):
        notes.append("The results were computed with different package versions.")
    names = Counter(name for item in results for name in item.estimates)
    tested = {metric for metric, *_ in tests}
    untested = [name for name, count in names.items() if count > 1 and name not in tested]
    is_explained = bool(differences or mismatches) and not tests
    is_explained |= bool(results[0].runs)  # `mismatches` covers every test across seeds
    if untested and not is_explained and not is_synthetic:  # synthetic scores are always paired
        needs = "which requires per-video values for at least two matching prompts or names"
        notes.append(f"{', '.join(untested)}: no paired test, {needs}.")
    protocol = next((str(name) for r in results if (name := r.settings.get("protocol"))), "")
    quoted, quote_notes = quote_paper(results, benchmark or protocol, is_requested=bool(benchmark))
    notes += quote_notes
    title = f"{title}: {protocol}" if protocol else title
    columns = [*results, *_build_reference_columns(results), *quoted]
    section = Section(title, columns, tests, notes, mismatches)
    if tests and not results[0].runs and not have_same_weights(results):
        return section.with_caveats([FIXED_WEIGHTS_NOTE])
    return section


def _build_reference_columns(results: Sequence[Column]) -> list[EvaluationResults]:
    """Return a column for each value of the references' motion similarity to each other.

    The value depends on the references, and on the length and size of the videos. If there are
    several, each is named after the first column that it applies to.
    """
    subjects: dict[tuple[str, float], str] = {}
    for item in results:
        for name, estimate in item.estimates.items():
            if AMONG_REFERENCES in estimate.extra:
                target = round(estimate.extra[AMONG_REFERENCES], _TARGET_DECIMALS)
                subjects.setdefault((name, target), item.subject)
    columns = []
    for (name, target), subject in subjects.items():
        label = AMONG_REFERENCES if len(subjects) == 1 else f"{AMONG_REFERENCES} for {subject}"
        metric = MetricResult(name, Estimate(target, None, 0), {})
        columns.append(EvaluationResults(label, "", {}, [metric], [], {}))
    return columns


def _collect_paired_values(
    compared: Sequence[tuple[EvaluationResults, EvaluationResults]],
) -> list[tuple[str, str, PairedValues]]:
    """Collect the paired per-video values for every metric and every pair of models.

    A combination is skipped if it has fewer than two matched videos, or if their frames may have
    been read differently.
    """
    pairs = [
        (format_pair(one, other), match_videos_across_results([one, other]))
        for one, other in compared
        if not were_read_differently(one, other)
    ]
    found: list[tuple[str, str, PairedValues]] = []
    results = [item for pair in compared for item in pair]
    for metric in dict.fromkeys(name for item in results for name in item.estimates):
        for models, videos in pairs:
            rows = [
                (a[metric], b[metric], a.get("prompt") or b.get("prompt") or key)
                for key, (a, b) in videos
                if metric in a and metric in b
            ]
            if len(rows) > 1:
                first, second, prompts = zip(*rows, strict=True)
                found.append((metric, models, (first, second, prompts)))
    return found
