"""Format a report for LaTeX, in parts that fit the text area of the `article` class.

Lengths are relative to `FONT_SIZE`. The spacing must match that of `report.tex`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import permutations
from typing import Final

from demo_t2v.evaluation.report.sections import Section, format_pair
from demo_t2v.evaluation.report.text_width import (
    estimate_width,
    split_into_segments,
    split_to_fit,
    wrap_to_width,
)
from demo_t2v.inference.jobs import split_batches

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
_PAGE_HEIGHT: Final = 550 / FONT_SIZE
_METRIC_CAPTION_HEIGHT: Final = 60 / FONT_SIZE
_TEST_CAPTION_HEIGHT: Final = 110 / FONT_SIZE
_LINE_HEIGHT: Final = 9.5 / FONT_SIZE
_ROW_GAP: Final = 3 / FONT_SIZE
_COLUMN_GAP: Final = 7 / FONT_SIZE
_INTERVAL_SCALE: Final = 0.94  # width of a 7 pt digit relative to an 8 pt digit
_MIN_NAME_WIDTH: Final = 9.0
_PREFERRED_NAME_WIDTH: Final = 16.0
_SHORT_TEXT_WIDTH: Final = 7.0
"""Text up to this width, such as any number, is never wrapped."""
_MAX_SEGMENT_WIDTH: Final = 9.0
"""A longer part of a name is broken instead of widening its column."""
_MAX_HEAD_LINES: Final = 6
"""A name that needs more lines widens its column."""
_MAX_COLUMN_WIDTH: Final = 26.0

Row = Sequence[str]
"""A name and its values. A value's confidence interval, if any, follows on further lines."""


def escape_latex(text: str) -> str:
    """Collapse text onto one line and escape it for LaTeX."""
    escaped = " ".join(text.split()).translate(_ESCAPES)
    return re.sub(r"-(?=-)", "-{}", escaped)  # consecutive hyphens would become a dash


def format_latex_length(width: float) -> str:
    """Format a width in points. LaTeX's own em is not the font size."""
    return f"{math.ceil(width * FONT_SIZE)}pt"


def format_latex_text(text: str, width: float = _MAX_WORD_WIDTH) -> str:
    r"""Escape text, and let LaTeX break the words that are wider than `width`.

    pdfLaTeX gets a placeholder for text that it cannot typeset, such as Wan's Chinese negative
    prompt. Only Unicode engines define `\Umathchar`.
    """
    pieces = split_to_fit(text, width)
    joined = re.sub("(?<=[ -])\N{ZERO WIDTH SPACE}", "", "\N{ZERO WIDTH SPACE}".join(pieces))
    escaped = re.sub(r" (?=\$\\(up|down)arrow\$$)", "~", escape_latex(joined))
    return _NON_LATIN_TEXT.sub(r"\\ifdefined\\Umathchar{}\g<0>\\else{[}...]\\fi{}", escaped)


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
    value, *interval = text.split("\n")
    if interval:
        lines = r"\\".join(map(escape_latex, interval))
        cell = rf"\reportvalue{{{escape_latex(value)}}}{{{lines}}}"
    else:
        cell = format_latex_box(value, width, "t")
    return re.sub(r"(?<![\w}])-(?=\d)", "$-$", cell)


def number_non_latin_names(section: Section) -> Section:
    """Start the models' names with numbers if pdfLaTeX would show a placeholder in any of them."""
    if not any(_NON_LATIN_TEXT.search(escape_latex(item.subject)) for item in section.columns):
        return section
    columns = [
        replace(item, subject=f"{number}: {item.subject}") if item.videos else item
        for number, item in enumerate(section.columns, 1)
    ]
    renamed = [*zip(section.columns, columns, strict=True)]
    pairs = {
        format_pair(one, other): format_pair(new_one, new_other)
        for (one, new_one), (other, new_other) in permutations(renamed, 2)
    }
    tests = [(metric, pairs[pair], test) for metric, pair, test in section.tests]
    # Only non-Latin names are numbered in the notes, where others could be ordinary words.
    names = {
        old.subject: new.subject
        for old, new in renamed
        if _NON_LATIN_TEXT.search(escape_latex(old.subject))
    }
    pattern = re.compile("|".join(map(re.escape, sorted(names, key=len, reverse=True))))
    notes = [pattern.sub(lambda match: names[match[0]], note) for note in section.notes]
    return replace(section, columns=columns, tests=tests, notes=notes)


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


def split_metric_table(section: Section, metric_rows: Sequence[Row]) -> list[TablePart]:
    """Lay out a row for each of the section's columns, in as few tables as its metrics need.

    Each of `metric_rows` has a metric's name, its number of videos, and its value in each column.
    """
    tables = []
    for count in range(1, len(metric_rows) + 1):
        batches = split_batches(metric_rows, math.ceil(len(metric_rows) / count))
        tables = [_fit_metrics(section, batch) for batch in batches]
        if all(_fits(*table) for table in tables):
            break
    return [part for table in tables for part in _split_rows(*table, _METRIC_CAPTION_HEIGHT)]


def _fit_metrics(section: Section, metric_rows: Sequence[Row]) -> tuple[Row, list[RowGroup]]:
    """Transpose some metrics, and break their intervals into two lines if they are too wide."""
    table = _transpose_metrics(section, metric_rows)
    if _fits(*table):
        return table
    broken = [
        [name, count, *(cell.replace(" to ", "\nto ") for cell in cells)]
        for name, count, *cells in metric_rows
    ]
    return _transpose_metrics(section, broken)


def _transpose_metrics(section: Section, metric_rows: Sequence[Row]) -> tuple[Row, list[RowGroup]]:
    """Return the header, and groups for the models, the other columns and the video counts."""
    names, counts, *columns = zip(*metric_rows, strict=True)
    models: list[Row] = []
    others: list[Row] = []
    for column, cells in zip(section.columns, columns, strict=True):
        if column.videos:
            models.append([column.subject, *cells])
        elif set(cells) != {"-"}:
            others.append([column.subject, *cells])
    if not any(counts):  # only quoted metrics
        models = []
    footer = [["videos", *counts]] if models and not find_common_count(section) else []
    return ["model", *names], [RowGroup("", rows) for rows in (models, others, footer) if rows]


def find_common_count(section: Section) -> int | None:
    """Return the number of videos behind each measured value, or None if the numbers differ."""
    counts = {found.count for item in section.columns for found in item.estimates.values()} - {0}
    return counts.pop() if len(counts) == 1 else None


def split_test_table(head: Row, rows: Sequence[Row]) -> list[TablePart]:
    """Split the table of paired tests, whose second column becomes the heading of its rows."""
    by_models: dict[str, list[Row]] = {}
    for metric, models, *cells in rows:
        by_models.setdefault(models, []).append([metric, *cells])
    groups = [RowGroup(*item) for item in by_models.items()]
    return _split_rows([head[0], *head[2:]], groups, _TEST_CAPTION_HEIGHT)


def _compute_table_width(widths: Sequence[float]) -> float:
    return sum(widths) + _COLUMN_GAP * (len(widths) - 1)


def _compute_heading_width(widths: Sequence[float]) -> float:
    """Return the width of a heading, with a margin so that it cannot stretch the table."""
    return 0.9 * _compute_table_width(widths)


def _fits(head: Row, groups: Sequence[RowGroup]) -> bool:
    table = [head, *(row for group in groups for row in group.rows)]
    return _compute_table_width(_list_min_widths(table)) <= _TEXT_WIDTH


def _list_min_widths(table: Sequence[Row]) -> list[float]:
    names, *columns = zip(*table, strict=True)
    name_width = min(max(map(estimate_width, names)), _MIN_NAME_WIDTH)
    return [name_width, *(max(map(_estimate_min_width, column)) for column in columns)]


def _estimate_full_width(cell: str) -> float:
    """Estimate the width of a cell that is not wrapped."""
    value, *interval = re.sub(r"(?<!\w)-(?=\d)", "\N{MINUS SIGN}", cell).split("\n")
    return max([estimate_width(value), *(estimate_width(n) * _INTERVAL_SCALE for n in interval)])


def _estimate_min_width(cell: str) -> float:
    full = _estimate_full_width(cell)
    if "\n" in cell or full <= _SHORT_TEXT_WIDTH:
        return full
    segment = min(max(map(estimate_width, split_into_segments(cell))), _MAX_SEGMENT_WIDTH)
    return min(max(segment, full / _MAX_HEAD_LINES), _MAX_COLUMN_WIDTH)


def _choose_widths(table: Sequence[Row]) -> list[float]:
    """Give each column its minimum width, and the rest to the names and then to the headers."""
    widths = _list_min_widths(table)
    full = [max(map(_estimate_full_width, column)) for column in zip(*table, strict=True)]
    available = _TEXT_WIDTH - _compute_table_width(widths[1:]) - _COLUMN_GAP  # for the names
    widths[0] = min(full[0], available, _PREFERRED_NAME_WIDTH)
    needed = [high - low for low, high in zip(widths, full, strict=True)]
    spare = available - widths[0]
    if sum(needed) <= spare:
        return full
    return [low + spare * extra / sum(needed) for low, extra in zip(widths, needed, strict=True)]


def _estimate_height(row: Row, widths: Sequence[float]) -> float:
    lines = (
        cell.count("\n") + 1 if "\n" in cell else len(wrap_to_width(cell, width))
        for cell, width in zip(row, widths, strict=True)
    )
    return max(lines) * _LINE_HEIGHT + _ROW_GAP


def _split_rows(head: Row, groups: Sequence[RowGroup], caption_height: float) -> list[TablePart]:
    """Fill pages with groups. Only a group that is longer than a page is split."""
    widths = _choose_widths([head, *(row for group in groups for row in group.rows)])
    page_height = _PAGE_HEIGHT - caption_height - _estimate_height(head, widths)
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
