"""Format a report for LaTeX, in parts that fit the text area of the `article` class.

Lengths are relative to `FONT_SIZE`. The spacing must match that of `report.tex`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from demo_t2v.evaluation.report.sections import Section
from demo_t2v.evaluation.report.text_width import (
    estimate_width,
    split_into_segments,
    split_to_fit,
    wrap_to_width,
)
from demo_t2v.evaluation.results import EvaluationResults

FONT_SIZE: Final = 8
"""The font size of the tables in points, as set in `report.tex`."""
_ESCAPES: Final = str.maketrans(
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
        "[": "{[}",  # LaTeX would parse "[" after a line break as an optional argument
        "↑": r"$\uparrow$",
        "↓": r"$\downarrow$",
        "\N{ZERO WIDTH SPACE}": r"\allowbreak{}",
    }
)
_UNSUPPORTED: Final = r"(?:[^\x00-\u017fȘșȚț“”„\u2013\u2014\u2018\u2019…]|[ĦħĸĿŀŉŦŧ\u017f])"
"""A character that pdfLaTeX cannot typeset in the T1 font encoding, which reports require."""
_NON_LATIN_TEXT: Final = re.compile(
    rf"{_UNSUPPORTED}+(?:(?:[ ,.]|\\allowbreak\{{\}})+{_UNSUPPORTED}+)*"
)
_MAX_WORD_WIDTH: Final = 30.0
"""The widest word that fits on a line of a caption or note."""
_TEXT_WIDTH: Final = 340 / FONT_SIZE  # of 345 pt, because each width is rounded up to whole points
_MAX_HEIGHT: Final = 440 / FONT_SIZE  # leaves 110 pt of the page for the caption
_LINE_HEIGHT: Final = 9.5 / FONT_SIZE
_ROW_GAP: Final = 3 / FONT_SIZE
_COLUMN_GAP: Final = 7 / FONT_SIZE
_INTERVAL_SCALE: Final = 0.94  # width of a 7 pt digit relative to an 8 pt digit
_MIN_METRIC_WIDTH: Final = 9.0
_PREFERRED_METRIC_WIDTH: Final = 16.0
_SHORT_TEXT_WIDTH: Final = 7.0
"""Text up to this width, such as any number, is never wrapped."""
_MAX_SEGMENT_WIDTH: Final = 9.0
"""A longer part of a name is broken instead of widening its column."""
_MAX_HEAD_LINES: Final = 6
"""A name that needs more lines widens its column."""
_MAX_COLUMN_WIDTH: Final = 26.0

Row = Sequence[str]
"""The cells of a row. A cell's confidence interval, if any, is on its second line."""
Tabulate = Callable[[Section, Sequence[EvaluationResults]], Sequence[Row]]
"""Builds the header and one row per metric for some of a section's columns."""


def escape_latex(text: str) -> str:
    """Collapse text onto one line and escape it for LaTeX."""
    escaped = " ".join(text.split()).translate(_ESCAPES)
    return re.sub(r"-(?=-)", "-{}", escaped)  # consecutive hyphens would become a dash


def format_latex_length(width: float) -> str:
    """Format a width in points. LaTeX's own em is not the font size."""
    return f"{math.ceil(width * FONT_SIZE)}pt"


def format_latex_text(text: str, width: float = _MAX_WORD_WIDTH) -> str:
    """Escape text, and let LaTeX break the words that are wider than `width`."""
    pieces = split_to_fit(text, width)
    joined = re.sub("(?<=[ -])\N{ZERO WIDTH SPACE}", "", "\N{ZERO WIDTH SPACE}".join(pieces))
    return re.sub(r" (?=\$\\(up|down)arrow\$$)", "~", escape_latex(joined))


def format_latex_box(text: str, width: float, baseline: str) -> str:
    """Escape text, and wrap it if it is wider than `width`.

    `baseline` is "t" or "b", and selects the line that aligns with the rest of the row.
    """
    escaped = format_latex_text(text, width)
    if estimate_width(text) <= width:
        return escaped
    return rf"\parbox[{baseline}]{{{format_latex_length(width)}}}{{\raggedleft {escaped}\strut}}"


def format_latex_value(text: str, width: float) -> str:
    """Format a cell with proper minus signs, and with its interval below its value."""
    value, _, interval = text.partition("\n")
    if interval:
        cell = rf"\reportvalue{{{escape_latex(value)}}}{{{escape_latex(interval)}}}"
    else:
        cell = format_latex_box(value, width, "t")
    return re.sub(r"(?<![\w}])-(?=\d)", "$-$", cell)


def format_latex_note(text: str) -> str:
    r"""Escape a note, and give pdfLaTeX a placeholder for the user's text that it cannot typeset.

    Notes quote file names and prompts, such as Wan's Chinese negative prompt. Only Unicode engines
    define `\Umathchar`.
    """
    guarded = r"\\ifdefined\\Umathchar{}\g<0>\\else{[}...]\\fi{}"
    return _NON_LATIN_TEXT.sub(guarded, format_latex_text(text))


@dataclass(frozen=True)
class RowGroup:
    """Rows under a heading that spans the table. The heading may be empty."""

    heading: str
    rows: Sequence[Row]


@dataclass(frozen=True)
class TablePart:
    """The part of a table that goes into one float."""

    head: Row
    widths: Sequence[float]
    groups: Sequence[RowGroup]

    @property
    def heading_width(self) -> float:
        """The width at which the headings wrap."""
        return _compute_heading_width(self.widths)


def split_metric_table(section: Section, tabulate: Tabulate) -> list[TablePart]:
    """Split a section's table of metrics. The quoted columns stay together."""
    models = [column for column in section.columns if column.videos]
    quoted = [column for column in section.columns if not column.videos]
    for count in range(1, len(models) + 1):
        size = math.ceil(len(models) / count)
        parts = [models[start : start + size] for start in range(0, len(models), size)]
        if all(_fits(tabulate(section, columns)) for columns in parts):
            break
    if quoted and _fits(tabulate(section, parts[-1] + quoted)):
        parts[-1] += quoted
    elif quoted:
        parts.append(quoted)
    found = []
    for columns in parts:
        table = tabulate(section, columns)
        shown = {name for column in columns for name in column.estimates}
        if columns is quoted:
            table = [[metric, *cells] for metric, _, *cells in table]  # drop the empty counts
        else:  # also show which metrics these models lack
            shown |= {name for column in models for name in column.estimates}
        head, *rows = table
        rows = [row for name, row in zip(section.metrics, rows, strict=True) if name in shown]
        found += _split_rows(head, [RowGroup("", rows)])
    return found


def split_test_table(head: Row, rows: Sequence[Row]) -> list[TablePart]:
    """Split the table of paired tests, whose second column becomes the heading of its rows."""
    by_models: dict[str, list[Row]] = {}
    for metric, models, *cells in rows:
        by_models.setdefault(models, []).append([metric, *cells])
    return _split_rows([head[0], *head[2:]], [RowGroup(*item) for item in by_models.items()])


def _compute_table_width(widths: Sequence[float]) -> float:
    return sum(widths) + _COLUMN_GAP * (len(widths) - 1)


def _compute_heading_width(widths: Sequence[float]) -> float:
    """Return the width of a heading, with a margin so that it cannot stretch the table."""
    return 0.9 * _compute_table_width(widths)


def _fits(table: Sequence[Row]) -> bool:
    return _compute_table_width(_list_min_widths(table)) <= _TEXT_WIDTH


def _list_min_widths(table: Sequence[Row]) -> list[float]:
    _, *columns = zip(*table, strict=True)
    return [_MIN_METRIC_WIDTH, *(max(map(_estimate_min_width, column)) for column in columns)]


def _estimate_full_width(cell: str) -> float:
    """Estimate the width of a cell that is not wrapped."""
    value, _, interval = re.sub(r"(?<!\w)-(?=\d)", "\N{MINUS SIGN}", cell).partition("\n")
    return max(estimate_width(value), estimate_width(interval) * _INTERVAL_SCALE)


def _estimate_min_width(cell: str) -> float:
    full = _estimate_full_width(cell)
    if "\n" in cell or full <= _SHORT_TEXT_WIDTH:
        return full
    segment = min(max(map(estimate_width, split_into_segments(cell))), _MAX_SEGMENT_WIDTH)
    return min(max(segment, full / _MAX_HEAD_LINES), _MAX_COLUMN_WIDTH)


def _choose_widths(table: Sequence[Row]) -> list[float]:
    """Give each column its minimum width, and the rest to the metrics and then to wrapped names."""
    widths = _list_min_widths(table)
    full = [max(map(_estimate_full_width, column)) for column in zip(*table, strict=True)]
    available = _TEXT_WIDTH - _compute_table_width(widths[1:]) - _COLUMN_GAP  # for the metrics
    widths[0] = min(full[0], available, _PREFERRED_METRIC_WIDTH)
    needed = [high - low for low, high in zip(widths, full, strict=True)]
    spare = available - widths[0]
    if sum(needed) <= spare:
        return full
    return [low + spare * extra / sum(needed) for low, extra in zip(widths, needed, strict=True)]


def _estimate_height(row: Row, widths: Sequence[float]) -> float:
    lines = (
        2 if "\n" in cell else len(wrap_to_width(cell, width))
        for cell, width in zip(row, widths, strict=True)
    )
    return max(lines) * _LINE_HEIGHT + _ROW_GAP


def _split_rows(head: Row, groups: Sequence[RowGroup]) -> list[TablePart]:
    """Fill pages with groups. Only a group that is longer than a page is split."""
    widths = _choose_widths([head, *(row for group in groups for row in group.rows)])
    page_height = _MAX_HEIGHT - _estimate_height(head, widths)
    heading_width = _compute_heading_width(widths)
    pages: list[list[RowGroup]] = []
    free = 0.0
    for group in groups:
        heading_height = _estimate_height([group.heading], [heading_width]) + _ROW_GAP
        heights = [_estimate_height(row, widths) for row in group.rows]
        if heading_height + sum(heights) > free:
            pages.append([])
            free = page_height
        free -= heading_height
        rows: list[Row] = []
        for row, height in zip(group.rows, heights, strict=True):
            if rows and height > free:
                pages[-1].append(RowGroup(group.heading, rows))
                pages.append([])
                free = page_height - heading_height
                rows = []
            rows.append(row)
            free -= height
        pages[-1].append(RowGroup(group.heading, rows))
    return [TablePart(head, widths, page) for page in pages]
