"""Render a report as Markdown, LaTeX, or a self-contained HTML page."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from functools import partial
from typing import Any, Final

from demo_t2v.evaluation.charts import compute_ticks
from demo_t2v.evaluation.paired_tests import PairedTestResult
from demo_t2v.evaluation.report.comparable import collect_comparison_settings
from demo_t2v.evaluation.report.latex import (
    find_common_count,
    format_latex_box,
    format_latex_length,
    format_latex_text,
    format_latex_value,
    number_non_latin_names,
    split_metric_table,
    split_test_table,
)
from demo_t2v.evaluation.report.players import Gallery
from demo_t2v.evaluation.report.sections import Section
from demo_t2v.evaluation.report.text_width import split_to_fit, wrap_to_width
from demo_t2v.evaluation.results import EvaluationResults, drop_rounding_error, format_key
from demo_t2v.evaluation.seed_tests import SeedTestResult
from demo_t2v.evaluation.statistics import MIN_INTERVAL_VIDEOS, Estimate, RunEstimate
from demo_t2v.evaluation.templates import render_template

TEST_CAPTION: Final = (
    "Paired tests over prompts: mean difference (first model minus second) with its 95% "
    "confidence interval. P-values and intervals are Holm-adjusted for all tests in this "
    "report. A difference is significant if p < 0.05, in which case the interval excludes 0. "
    "No interval is shown if there are too few prompts."
)
SEED_TEST_CAPTION: Final = (
    "Tests across training seeds: difference of the runs' means (first label minus second) with "
    "its 95% confidence interval. The t-test is paired if both labels have the same seeds. "
    "P-values and intervals are Holm-adjusted for all tests in this report. A difference is "
    "significant if p < 0.05. The tests hold for these prompts and sampling seeds."
)
_NAME_WIDTH: Final = 12.5
"""The width in em of a model's name in the HTML report. Screen fonts need up to 25% more."""
_DIGIT_WIDTH: Final = 8
"""The width in pixels of a digit in an axis label, with a wide font such as DejaVu Sans."""


@dataclass(frozen=True)
class TextTable:
    """A captioned table of strings. A cell's confidence interval, if any, is on its second line."""

    caption: str
    head: Sequence[str]
    rows: Sequence[Sequence[str]]


def render_report(ending: str, sections: Sequence[Section], gallery: Gallery | None = None) -> str:
    """Render the report as `html`, `md` or `tex` (which requires the booktabs package).

    The HTML version also includes the videos of `gallery` and all evaluation settings.
    Non-UTF-8 bytes in file names are replaced with question marks.
    """
    text = render_template(
        f"report.{ending}",
        {
            "latex_text": format_latex_text,
            "latex_box": format_latex_box,
            "latex_value": format_latex_value,
            "latex_length": format_latex_length,
        },
        sections=sections,
        gallery=gallery or Gallery(),
        section_tables=build_section_tables,
        list_label_rows=list_label_rows,
        describe_marks=describe_marks,
        split_metric_table=split_metric_table,
        find_common_count=find_common_count,
        number_non_latin_names=number_non_latin_names,
        has_intervals=any(map(_has_intervals, sections)),
        split_test_table=split_test_table,
        plot_figures=layout_interval_plot,
        split_name=partial(split_to_fit, width=_NAME_WIDTH),
        wrap_name=partial(wrap_to_width, width=_NAME_WIDTH),
        number=format_number,
        describe=format_settings,
    )
    return text.encode("utf-8", "replace").decode("utf-8")


def build_section_tables(section: Section) -> list[TextTable]:
    """Build a section's table of metrics and, if it has paired tests, a table of test results."""
    head, *rows = _tabulate_metrics(section)
    caption = f"{section.title}, without confidence intervals."
    if _has_intervals(section):
        caption = f"{section.title}, with 95% confidence intervals in parentheses."
    if section.run_counts:
        caption = (
            f"{section.title}: means over training runs, with 95% confidence intervals across the "
            "runs in parentheses."
        )
    tests = [
        [
            metric,
            models,
            _format_with_interval(test.difference, _get_shown_interval(test)),
            str(test.count),
            test.method,
            f"{test.p:.2g}" if test.p >= 0.001 else "< 0.001",
            "yes" if test.p < 0.05 else "no",
        ]
        for metric, models, test in section.tests
    ]
    metric_table = TextTable(f"{caption} {describe_marks(section)}".strip(), head, rows)
    caption, unit = (SEED_TEST_CAPTION, "runs") if section.run_counts else (TEST_CAPTION, "videos")
    test_head = ("metric", "models", "difference", unit, "test", "p", "significant")
    return [metric_table, TextTable(caption, test_head, tests)] if tests else [metric_table]


def describe_marks(section: Section) -> str:
    """Explain the mark of significant differences, or return "" if the section has no tests."""
    baseline = section.columns[0].subject
    return f"* marks a significant difference from {baseline} (p < 0.05)." if section.tests else ""


def list_label_rows(table: TextTable) -> TextTable:
    """Transpose the table of metrics of training runs, so that each label has a row."""
    names, _, *columns = zip(table.head, *table.rows, strict=True)
    counts = " or ".join(dict.fromkeys(row[1] for row in table.rows))
    return TextTable(f"{table.caption} Videos per run: {counts}.", ("label", *names[1:]), columns)


def _tabulate_metrics(section: Section) -> list[list[str]]:
    """Build the header and one row per metric."""
    rows = [["metric", "videos", *(item.subject for item in section.columns)]]
    for metric, arrow in section.metrics.items():
        estimates = [item.estimates.get(metric) for item in section.columns]
        counts = sorted({estimate.count for estimate in estimates if estimate and estimate.count})
        marks = [section.is_significant(metric, item) for item in section.columns]
        rows.append(
            [
                f"{metric}\N{NO-BREAK SPACE}{arrow}".strip(),
                " or ".join(map(str, counts)),
                *map(_format_estimate, estimates, marks),
            ]
        )
    if section.run_counts:
        videos = str(len(section.columns[0].videos))
        rows.insert(1, ["runs", videos, *(str(count or "-") for count in section.run_counts)])
    return rows


def _format_estimate(estimate: Estimate | None, is_significant: bool) -> str:
    if estimate is None:
        return "-"
    mark = " *" if is_significant else ""
    return _format_with_interval(estimate.value, _get_shown_interval(estimate), mark)


def _get_shown_interval(result: Estimate | PairedTestResult) -> tuple[float, float] | None:
    """Return the interval, unless it is from too few videos, as in imported or older results."""
    is_across_runs = isinstance(result, RunEstimate | SeedTestResult)
    return result.interval if is_across_runs or result.count >= MIN_INTERVAL_VIDEOS else None


def _has_intervals(section: Section) -> bool:
    estimates = (estimate for item in section.columns for estimate in item.estimates.values())
    return any(map(_get_shown_interval, estimates))


def _format_with_interval(
    value: float, interval: tuple[float, float] | None, mark: str = ""
) -> str:
    ends = f"\n({format_number(interval[0])} to {format_number(interval[1])})" if interval else ""
    return format_number(value) + mark + ends


def format_settings(results: EvaluationResults) -> dict[str, str]:
    """Format the settings that produced `results` as strings."""
    seeds = [row["seed"] for row in results.videos if "seed" in row]
    known = {
        **results.settings,
        **{
            name: values[0] if values[0] == values[-1] else values
            for name, values in collect_comparison_settings(results).items()
            if name not in ("prompts", "protocol version")  # the version is already in `settings`
        },
        "real videos": results.real,
        "seeds": f"{len(set(seeds))} distinct, starting with {seeds[0]}" if seeds else "",
        **{
            f"{metric}, {key}": format_number(value)
            for metric, estimate in results.estimates.items()
            for key, value in estimate.extra.items()
        },
        **{f"version of {name}": version for name, version in results.versions.items()},
    }
    return {
        format_key(name): _format_setting(value)
        for name, value in known.items()
        if value not in ("", None)
    }


def _format_setting(value: Any) -> str:
    if isinstance(value, Mapping):
        return ", ".join(f"{key}: {_format_setting(item)}" for key, item in value.items())
    if isinstance(value, (list, tuple)):
        return ", ".join(map(_format_setting, value))
    return str(value)


def layout_interval_plot(
    metric: str, columns: Sequence[EvaluationResults], left: int, right: int
) -> tuple[list[tuple[int, EvaluationResults, Estimate]], list[float], Callable[[float], float]]:
    """Lay out one metric's interval plot between the pixel positions `left` and `right`.

    The axis is 10% wider than the range of the intervals and need not start at 0.

    Returns:
        An (index, column, estimate) tuple for each column that has the metric, the axis ticks, and
        a function that maps a value to its pixel position.
    """
    rows = [
        (index, column, replace(estimate, interval=_get_shown_interval(estimate)))
        for index, column in enumerate(columns)
        if (estimate := column.estimates.get(metric))
    ]
    ends = [end for *_, estimate in rows for end in (estimate.value, *(estimate.interval or ()))]
    low, high = min(ends), max(ends)
    margin = (high - low) / 20 or abs(high) / 20 or 1.0
    low, high = low - margin, high + margin
    scale = (right - left) / (high - low)
    ticks = compute_ticks(low, high)
    label_width = _DIGIT_WIDTH * max((len(f"{tick:.6g}") for tick in ticks), default=0)
    while len(ticks) > 1 and (ticks[1] - ticks[0]) * scale < label_width:
        ticks = ticks[::2]
    return rows, ticks, lambda value: round(left + (value - low) * scale, 1)


def format_number(value: float) -> str:
    """Format a value with four significant digits, in decimal notation down to 1e-6."""
    value = drop_rounding_error(value)
    if abs(value) >= 1000:
        return f"{value:.0f}"
    return f"{value:.3e}" if 0 < abs(value) < 1e-6 else format(Decimal(f"{value:.4g}"), "f")
