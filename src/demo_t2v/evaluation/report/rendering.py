"""A report as Markdown, as LaTeX, and as an HTML page, which needs no other file and no script."""

from __future__ import annotations

import os
import re
from base64 import b64encode
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Any, Final

from demo_t2v.data.clips.whole_clips import spread_indices
from demo_t2v.data.video import VideoError
from demo_t2v.evaluation.charts import ticks
from demo_t2v.evaluation.report.comparable import facts
from demo_t2v.evaluation.report.sections import Section, pair_videos
from demo_t2v.evaluation.results import Results
from demo_t2v.evaluation.statistics import Estimate
from demo_t2v.evaluation.templates import render
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.visualization.grids import frame_strip

SAMPLES: Final = 4
"""Videos of each model whose frames a page has."""
TEST_CAPTION: Final = (
    "Paired tests, prompt by prompt: the mean difference, the first minus the second model, with "
    "its 95 % interval. Both p and the interval are adjusted for all tests of this report (Holm). "
    "Below 0.05 models differ, and the interval does not hold 0. Too few prompts have no interval."
)
TEST_HEAD: Final = ("metric", "models", "difference", "videos", "test", "p", "differ")
_LATEX: Final = str.maketrans(
    {
        "\\": r"\textbackslash{}",
        **{character: f"\\{character}" for character in "&%$#_{}"},
        "~": r"\textasciitilde{}",
        "^": r"\textasciicircum{}",
        "<": r"\textless{}",
        ">": r"\textgreater{}",
        "|": r"\textbar{}",
        "`": r"\textasciigrave{}",
        '"': r"\textquotedbl{}",
        "[": "{[}",  # behind a line's end it would be an argument
        "↑": r"$\uparrow$",
        "↓": r"$\downarrow$",
    }
)


@dataclass(frozen=True)
class TextTable:
    """Rows of cells with a caption. An interval is on the second line of its cell."""

    caption: str
    head: Sequence[str]
    rows: Sequence[Sequence[str]]


def render_report(
    ending: str,
    sections: Sequence[Section],
    strips: Sequence[tuple[str, Mapping[str, str]]] = (),
    missing: Sequence[str] = (),
) -> str:
    """The report as `html`, `md` or `tex`, which takes the package booktabs.

    A page also has what `find_samples` found, and what the figures depend on. Bytes of a file's
    name that are no UTF-8 are question marks.
    """
    text = render(
        f"report.{ending}",
        {"latex": escape_latex, "latex_cell": latex_cell},
        sections=sections,
        strips=strips,
        missing=missing,
        section_tables=section_tables,
        plot_figures=plot_figures,
        number=number,
        describe=describe,
    )
    return text.encode("utf-8", "replace").decode("utf-8")


def section_tables(section: Section) -> list[TextTable]:
    """The figures, with a row for each metric, and the tests if there are any."""
    rows = []
    for metric, arrow in section.metrics.items():
        found = [each.figures.get(metric) for each in section.columns]
        counts = sorted({figure.count for figure in found if figure and figure.count})
        rows.append(
            [
                f"{metric}\N{NO-BREAK SPACE}{arrow}".strip(),
                " or ".join(map(str, counts)),
                *(_with_interval(each.value, each.interval) if each else "-" for each in found),
            ]
        )
    caption = f"{section.title}, with 95 % intervals in brackets."
    head = ["metric", "videos", *(each.subject for each in section.columns)]
    tests = [
        [
            metric,
            models,
            _with_interval(test.difference, test.interval),
            str(test.count),
            test.method,
            f"{test.p:.2g}" if test.p >= 0.001 else "< 0.001",
            "yes" if test.p < 0.05 else "not shown",
        ]
        for metric, models, test in section.tests
    ]
    figures = TextTable(caption, head, rows)
    return [figures, TextTable(TEST_CAPTION, TEST_HEAD, tests)] if tests else [figures]


def _with_interval(value: float, interval: tuple[float, float] | None) -> str:
    ends = f"\n({number(interval[0])} to {number(interval[1])})" if interval else ""
    return number(value) + ends


def escape_latex(text: str) -> str:
    """Text on one line that LaTeX shows as it is."""
    escaped = " ".join(text.split()).translate(_LATEX)
    return re.sub(r"-(?=-)", "-{}", escaped)  # several hyphens would be a dash


def latex_cell(text: str) -> str:
    """A cell with a small interval, and with minus signs in place of hyphens before numbers."""
    value, *interval = map(escape_latex, text.split("\n"))
    joined = " ".join([value, *(f"{{\\footnotesize {each}}}" for each in interval)])
    return re.sub(r"(?<![\w}])-(?=\d)", "$-$", joined)


def find_samples(
    results: Sequence[Results],
) -> tuple[list[tuple[str, dict[str, str]]], list[str]]:
    """Frames of up to `SAMPLES` videos that all results have, or else of the first of each.

    They are the prompt or name of each video, with its frames by subject as data URIs. Behind them
    is a sentence for each subject that lacks frames: a video that is gone, or has changed since it
    was measured, has none. Results without a folder are left out.
    """
    stored = [each for each in results if each.folder]
    videos = [(text, [*zip(stored, rows, strict=True)]) for text, rows in pair_videos(stored)]
    if not videos:
        videos = [(pair_videos([each])[0][0], [(each, each.videos[0])]) for each in stored]
    chosen = [videos[n] for n in spread_indices(len(videos), min(SAMPLES, len(videos)))]
    strips, problems = [], defaultdict(list)
    for text, rows in chosen:
        found = {}
        for each, row in rows:
            try:
                found[each.subject] = _strip(each.folder, row)
            except (VideoError, OSError) as error:
                problems[each.subject].append(str(error))
        if found:
            strips.append((text, found))
    return strips, [
        f"{subject}: frames of {len(each)} of {len(chosen)} videos are not shown; {each[0]}"
        for subject, each in problems.items()
    ]


def _strip(folder: str, row: Mapping[str, Any]) -> str:
    """The frames of a video as one picture. Raises VideoError for one that is not as it was."""
    file = Path(os.path.relpath(folder)) / str(row.get("name", ""))
    if not file.exists():
        raise VideoError(f"{file} is missing")
    if VideoSource(file.name, file).sha256 != row.get("sha256"):
        raise VideoError(f"{file} has changed since it was measured")
    stream = BytesIO()
    frame_strip(file).save(stream, "WebP", quality=80)
    return f"data:image/webp;base64,{b64encode(stream.getvalue()).decode()}"


def describe(results: Results) -> dict[str, str]:
    """What the figures of one of the results depend on, as texts."""
    seeds = [row["seed"] for row in results.videos if "seed" in row]
    known = {
        **results.settings,
        **{
            name: values[0] if values[0] == values[-1] else values
            for name, values in facts(results).items()
            if name not in ("prompts", "protocol version")  # which is one of the settings
        },
        "real videos": results.real,
        "seeds": f"{len(set(seeds))} different, the first is {seeds[0]}" if seeds else "",
        **{
            f"{metric}, {key}": number(value)
            for metric, figure in results.figures.items()
            for key, value in figure.extra.items()
        },
        **{f"version of {name}": version for name, version in results.versions.items()},
    }
    return {name: _text(value) for name, value in known.items() if value not in ("", None)}


def _text(value: Any) -> str:
    if isinstance(value, Mapping):
        return ", ".join(f"{key}: {_text(each)}" for key, each in value.items())
    if isinstance(value, (list, tuple)):
        return ", ".join(map(_text, value))
    return str(value)


def plot_figures(
    metric: str, columns: Sequence[Results], left: int, right: int
) -> tuple[list[tuple[int, Results, Estimate]], list[float], Callable[[float], float]]:
    """Columns that have a metric, with their places and figures; the ticks of an axis for them; and
    what gives a value's place between `left` and `right`, in pixels.

    The axis is wider than the figures and their intervals by a tenth. It need not begin at 0.
    """
    rows = [(n, c, c.figures[metric]) for n, c in enumerate(columns) if metric in c.figures]
    ends = [end for *_, figure in rows for end in (figure.value, *(figure.interval or ()))]
    low, high = min(ends), max(ends)
    margin = (high - low) / 20 or abs(high) / 20 or 1.0
    low, high = low - margin, high + margin
    scale = (right - left) / (high - low)
    return rows, ticks(low, high), lambda value: round(left + (value - low) * scale, 1)


def number(value: float) -> str:
    """A value with four digits."""
    if abs(value) >= 1000:
        return f"{value:.0f}"
    return f"{value:.3e}" if 0 < abs(value) < 0.001 else f"{value:.4g}"
