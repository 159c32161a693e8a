"""What a report says: figures of several models side by side, quoted ones, and paired tests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import Any, Final

import yaml

from demo_t2v.data.folder import without_ending
from demo_t2v.evaluation.errors import EvaluationError
from demo_t2v.evaluation.metrics.metric import Better
from demo_t2v.evaluation.paired_tests import PairedTest, PairedValues, paired_tests
from demo_t2v.evaluation.report.comparable import unite
from demo_t2v.evaluation.results import MetricResult, Results, by_metric, read_results
from demo_t2v.evaluation.statistics import Estimate
from demo_t2v.evaluation.synthetic.score import (
    BENCHMARK_VERSION,
    REAL_CLIPS,
    is_report,
    read_report,
)

PAPER: Final = Path(__file__).parents[2] / "assets" / "published" / "demo.yaml"
"""The tables of DEMO (arXiv 2410.24219)."""
ARROWS: Final[Mapping[Better, str]] = {"higher": "↑", "lower": "↓", "": ""}
"""Behind a metric's name: whether higher or lower values are better."""


@dataclass(frozen=True)
class Section:
    """A table of a report: columns that were measured in the same way, and quoted ones."""

    title: str
    columns: Sequence[Results]
    """Those that are quoted from a publication have no videos."""
    tests: Sequence[tuple[str, str, PairedTest]]
    """Metric, `one minus other`, and the test of each pair of measured columns."""
    notes: Sequence[str]
    not_computed: Sequence[str]
    """Metrics without figures, and why."""

    @property
    def metrics(self) -> dict[str, str]:
        """The metrics in their order, each with its arrow."""
        found: dict[str, str] = {}
        for metric in (metric for column in self.columns for metric in column.metrics):
            if metric.figure:
                found.setdefault(metric.name, ARROWS[metric.better])
        return found


def make_sections(files: Sequence[Path], benchmark: str | None = None) -> list[Section]:
    """The sections of a report on files of any command: of results, and of sprite scores.

    Figures of `benchmark` are quoted beside the results; None: of the results' protocol, if there
    are any. The tests are adjusted for their number in the report (`paired_tests`). Raises
    EvaluationError for a file that cannot be read or is given twice, for results that do not belong
    in one table (`unite`), and for a benchmark that is not published.
    """
    for number, file in enumerate(files):
        if file in files[:number]:
            raise EvaluationError(f"{file}: is given twice")
    found = [(file, each) for file in files for each in read_any(file)]
    scores = unite((file, each) for file, each in found if "role" in each.settings)
    videos = unite((file, each) for file, each in found if "role" not in each.settings)
    tables: list[tuple[str, list[Results], str | None]] = []
    if videos:
        tables.append(("Videos", videos, benchmark))
    elif benchmark is not None:
        raise EvaluationError(f"--quote {benchmark}: there are no results to quote figures beside")
    if scores:
        scores.sort(key=lambda each: each.settings["role"] == REAL_CLIPS)
        tables.append((f"Sprite score, version {BENCHMARK_VERSION}", scores, None))
    pairs = [_pair_values(results) for _, results, _ in tables]
    tests = iter(paired_tests([values for each in pairs for *_, values in each]))
    return [
        _section(
            title, results, [(metric, models, next(tests)) for metric, models, _ in each], name
        )
        for (title, results, name), each in zip(tables, pairs, strict=True)
    ]


def read_any(file: Path) -> list[Results]:
    """The results in a file of any command and version. A sprite score has those of each subject.

    Raises EvaluationError.
    """
    if is_report(file):
        return [subject.results() for subject in read_report(file).subjects]
    return [read_results(file)]


def pair_videos(results: Sequence[Results]) -> list[tuple[str, list[Mapping[str, Any]]]]:
    """The videos that all results have: a text, and the row of each of the results.

    The text is the prompt if all videos have one, or else the name without ending. Videos that
    share it are paired in their order.
    """
    by_prompt = all(row.get("prompt") for each in results for row in each.videos)
    found: dict[tuple[str, int], list[Mapping[str, Any]]] = {}
    for each in results:
        uses: Counter[str] = Counter()
        for number, row in enumerate(each.videos):
            text = row["prompt"] if by_prompt else without_ending(str(row.get("name", number)))
            found.setdefault((text, uses[text]), []).append(row)
            uses[text] += 1
    return [(text, rows) for (text, _), rows in found.items() if len(rows) == len(results)]


def _section(
    title: str,
    results: Sequence[Results],
    tests: Sequence[tuple[str, str, PairedTest]],
    benchmark: str | None,
) -> Section:
    """Results with their tests, beside the figures of `benchmark` or of their protocol."""
    metrics = [metric for each in results for metric in each.metrics]
    notes = by_metric((m.name, f"{note}.") for m in metrics if m.figure for note in m.figure.notes)
    notes += dict.fromkeys(f"{each.subject}: {text}." for each in results for text in each.notes)
    if any(each.versions != results[0].versions for each in results):
        notes.append("The results were measured with different versions of packages.")
    names = Counter(name for each in results for name in each.figures)
    tested = {metric for metric, *_ in tests}
    untested = [name for name, count in names.items() if count > 1 and name not in tested]
    if untested and title == "Videos":  # others have tests of all pairs
        needs = "which takes values of two videos or more with the same prompts or names"
        notes.append(f"{', '.join(untested)}: no paired test, {needs}.")
    protocol = next((str(name) for r in results if (name := r.settings.get("protocol"))), "")
    published = yaml.safe_load(PAPER.read_text(encoding="utf-8"))
    table = published["benchmarks"].get(benchmark or protocol)
    quoted = []
    if table:
        for model, values in table["models"].items():
            figures = [MetricResult(name, Estimate(values[name], None, 0), {}) for name in values]
            quoted.append(Results(f"{model} (quoted)", "", {}, figures, [], {}))
        source = f"{published['source']}, {table['table']}"
        warning = "These figures were not measured here, and their protocol may differ."
        notes.append(f"Quoted: {source}. {warning}")
    elif benchmark:
        known = ", ".join(published["benchmarks"])
        raise EvaluationError(f"--quote {benchmark}: there are figures of {known} alone")
    return Section(
        f"{title}: {protocol}" if protocol else title,
        [*results, *quoted],
        tests,
        notes,
        by_metric((m.name, f"not computed; {m.not_computed}.") for m in metrics if not m.figure),
    )


def _pair_values(results: Sequence[Results]) -> list[tuple[str, str, PairedValues]]:
    """The values of all pairs of results on all metrics of which two or more videos have some."""
    pairs = [
        (f"{one.subject} minus {other.subject}", pair_videos([one, other]))
        for one, other in combinations(results, 2)
    ]
    found: list[tuple[str, str, PairedValues]] = []
    for metric in dict.fromkeys(name for each in results for name in each.figures):
        for models, videos in pairs:
            rows = [
                (a[metric], b[metric], text)
                for text, (a, b) in videos
                if metric in a and metric in b
            ]
            if len(rows) > 1:
                first, second, prompts = zip(*rows, strict=True)
                found.append((metric, models, (first, second, prompts)))
    return found
