"""Read the time ranges of a caption table, from `time_columns` or from columns with known names."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import product
from typing import Any, Final

from demo_t2v.core.messages import quote_value
from demo_t2v.data.pairing import time_cells
from demo_t2v.data.pairing.cells import Cells, format_path
from demo_t2v.data.pairing.column_names import ColumnName, Content, split_name
from demo_t2v.data.pairing.column_words import ENDS, LENGTHS, RANGES, STARTS
from demo_t2v.data.pairing.column_words import UNITS as UNIT_WORDS
from demo_t2v.data.pairing.dates import is_date, is_time_on_day_zero
from demo_t2v.data.pairing.errors import AmbiguityError
from demo_t2v.data.tables import normalize_column_name
from demo_t2v.data.tables.records import MEDIA_FILE_NAME, get_spreadsheet_error
from demo_t2v.data.video.sampling import TimeRange

UNREADABLE: Final = TimeRange(-1.0, -1.0)
"""Stands for times that cannot be read. No table gives this range."""
UNITS: Final = {"s": 1, "ms": 1000, "us": 1_000_000, "frames": 1}
"""The divisor that converts each unit to seconds or frames."""
IGNORED_PREFIX: Final = "ignored_"
"""A column whose name has this prefix is neither detected nor asked about."""

_DIGIT: Final = re.compile(r"\d")
_DECIMAL_COMMA: Final = re.compile(r"[\d.]+,\d+")
_DASH: Final = re.compile(r"-+>?|[\u2013\u2014~]|to")


@dataclass(frozen=True)
class TimeColumns:
    """A start column with an end or length column, or one column whose cells hold ranges."""

    names: tuple[str, ...]
    unit: str
    has_length: bool = False
    is_declared: bool = False

    @classmethod
    def from_option(cls, option: str) -> TimeColumns:
        """Parse a value of `time_columns` other than `none`."""
        columns, _, unit = option.rpartition(":")
        names = tuple(map(normalize_column_name, re.split("[,+]", columns)))
        if unit.strip() not in UNITS or len(names) > 2 or not all(names):
            raise AmbiguityError(
                f"Invalid `time_columns` {option!r}. Expected START,END:UNIT, START+LENGTH:UNIT, "
                f"RANGES:UNIT or none, where UNIT is one of: {', '.join(UNITS)}."
            )
        return cls(names, unit.strip(), has_length="+" in columns, is_declared=True)

    @property
    def option(self) -> str:
        """The value of `time_columns` that reads these columns, such as `start,end:s`."""
        return f"{('+' if self.has_length else ',').join(self.names)}:{self.unit}"

    def parse(self, cells: Sequence[Any]) -> list[TimeRange]:
        """Return the ranges in a row's cells, or `[UNREADABLE]`. Empty cells give no range."""
        if not self._list_filled(cells):
            return []
        try:
            ranges = [self._parse_range(*bounds) for bounds in self._list_bounds(cells)]
        except ValueError:
            return [UNREADABLE]
        return ranges or [UNREADABLE]

    def describe_problem(self, cells: Sequence[Any]) -> str:
        """Explain why a row whose range is `UNREADABLE` cannot be used."""
        texts = [*map(format_path, cells)]
        found = " and ".join(map("{} in `{}`".format, map(quote_value, texts), self.names))
        form = "seconds, MM:SS or HH:MM:SS" if self.unit == "s" else f"plain numbers ({self.unit})"
        fix = f"Write {form}."
        if any(map(is_date, texts)):
            fix = f"If a spreadsheet has made it a date, format the column as text. {fix}"
        return (
            f"Cannot read the time range from {found}. {fix} If the captions describe whole "
            "videos, set `time_columns` to none."
        )

    def has_date(self, cells: Sequence[Any]) -> bool:
        """Return True if a row has a date in place of its times."""
        return any(map(is_date, self._list_filled(cells)))

    def may_hold_times(self, cells: Sequence[Any]) -> bool:
        """Return False for other content, such as dates, first frames or a single time."""
        texts = self._list_filled(cells)
        if any(map(is_time_on_day_zero, texts)):
            return True
        texts = [text for text in texts if not is_date(text) and not MEDIA_FILE_NAME.search(text)]
        if len(cells) == 2:
            return any(_DIGIT.search(text) or get_spreadsheet_error(text) for text in texts)
        if not texts:
            return False
        if _DECIMAL_COMMA.fullmatch(texts[0]) and split_name(self.names[0]).has_time_word:
            return False  # `1,5` may be one time, so the command asks
        return self.parse(cells) != [UNREADABLE] or _looks_like_range(texts[0])

    def _list_filled(self, cells: Sequence[Any]) -> list[str]:
        """Return the cells that are not blank. A length without a start counts as blank."""
        texts = map(format_path, cells[:1] if self.has_length else cells)
        return [text for text in texts if not time_cells.is_blank(text)]

    def _list_bounds(self, cells: Sequence[Any]) -> list[tuple[str, str]]:
        if len(cells) == 1:
            return time_cells.list_ranges(cells[0], self.unit, self.is_declared)
        starts, ends = map(time_cells.list_times, cells)
        return [*zip(starts, ends, strict=True)]

    def _parse_range(self, first: str, last: str) -> TimeRange:
        start, end = time_cells.parse_start(first, self.unit), math.inf
        if not time_cells.is_open_end(last):
            end = time_cells.parse_time(last, self.unit) + (start if self.has_length else 0)
        scale, in_frames = UNITS[self.unit], self.unit == "frames"
        return TimeRange(start / scale, end / scale, in_frames, is_declared=self.is_declared)


def _looks_like_range(text: str) -> bool:
    """Return True for two values with digits, as in `0m2s-0m4s` or `[-8, 30]`."""
    parts = _DASH.split(text)
    if text[0] in "[{":
        parts = text.split(",") if "," in text else text.strip("[]").split()
    return len(parts) == 2 and all(map(_DIGIT.search, parts))


@lru_cache
def _list_known_columns(header: tuple[tuple[str, str], ...]) -> list[TimeColumns]:
    """List the columns whose names stand for time ranges, in order of precedence.

    `header` has each column's normalized name and its name as written.
    """
    names = {n: split_name(written) for n, written in header if not n.startswith(IGNORED_PREFIX)}
    readable = [name for name in names if names[name].is_readable]
    readable.sort(key=lambda name: (name == "ts", names[name].has(UNIT_WORDS["frames"])))
    known = {name: names[name] for name in readable}
    found = [*_iter_starts_with_ends(known), *_iter_range_columns(known)]
    if not any(name.has(ENDS) and name.content is Content.TIME for name in names.values()):
        found += _iter_starts_with_lengths(known)
    return found


def _select_names(names: Mapping[str, ColumnName], table: frozenset[str]) -> list[str]:
    """Return the names whose only word for a start, an end or a length is in `table`."""
    others = (STARTS | ENDS | LENGTHS) - table
    return [name for name, words in names.items() if words.has(table) and not words.has(others)]


def _iter_starts_with_ends(names: Mapping[str, ColumnName]) -> Iterator[TimeColumns]:
    for start, end in product(_select_names(names, STARTS), _select_names(names, ENDS)):
        if names[start].without(STARTS) == names[end].without(ENDS):
            yield TimeColumns((start, end), names[start].unit)


def _iter_range_columns(names: Mapping[str, ColumnName]) -> Iterator[TimeColumns]:
    for name, words in names.items():
        is_range = words.has(RANGES) and not words.has(STARTS | ENDS | LENGTHS)
        if is_range or (words.has(STARTS) and words.has(ENDS)):
            yield TimeColumns((name,), words.unit)


def _iter_starts_with_lengths(names: Mapping[str, ColumnName]) -> Iterator[TimeColumns]:
    for start, length in product(_select_names(names, STARTS), _select_names(names, LENGTHS)):
        unit = names[start].unit
        # With another word, as in `video_duration`, the length may be that of something else.
        if names[length].unit == unit and not names[length].without(LENGTHS | UNIT_WORDS[unit]):
            yield TimeColumns((start, length), unit, has_length=True)


class RangeReader:
    """Reads each row's ranges.

    Args:
        sample: The cells of the first rows.
        written: The name of each column of `sample` as the table writes it.
        option: The value of `time_columns`.
    """

    def __init__(self, sample: Cells, written: Mapping[str, str], option: str | None) -> None:
        def is_filled(columns: TimeColumns) -> bool:
            rows = zip(*(sample[name] for name in columns.names), strict=True)
            return any(map(columns.may_hold_times, rows))

        self.is_detected = option is None
        self._declared = [] if option in (None, "none") else [TimeColumns.from_option(option)]
        self._sampled, self._seen = dict(written), dict.fromkeys(sample)
        self._certain = self._declared or [*filter(is_filled, self._list_columns({}))]
        """The columns that hold times, in which any other content makes a row unusable."""
        self.names = self._certain[0].names if self._certain else ()
        self._selected: list[tuple[TimeColumns, list[int]]] = []

    def _list_columns(self, written: Mapping[str, str]) -> list[TimeColumns]:
        header = (*(self._sampled | dict(written)).items(),)  # a JSON record may omit its end
        return _list_known_columns(header) if self.is_detected else self._declared

    def select_header(self, written: Mapping[str, str]) -> list[int]:
        """Prepare for rows with this header, and return the indices of the cells to be read."""
        self._seen |= dict.fromkeys(written)
        indices = {name: index for index, name in enumerate(written)}
        self._selected = [
            (columns, [indices.get(name, -1) for name in columns.names])
            for columns in self._list_columns(written)
        ]
        return [index for _, selected in self._selected for index in selected]

    def read(self, row: Sequence[Any]) -> tuple[list[TimeRange], TimeColumns, str] | None:
        """Return a row's ranges, if it has any, their columns, and why they cannot be read."""
        unreadable = None
        for columns, indices in self._selected:
            cells = [row[index] for index in indices]
            if columns not in self._certain:
                if not columns.may_hold_times(cells):
                    continue
                self._certain.append(columns)  # the times begin after the sampled rows
            ranges = columns.parse(cells)
            if ranges == [UNREADABLE] or (self.is_detected and columns.has_date(cells)):
                unreadable = unreadable or ([UNREADABLE], columns, columns.describe_problem(cells))
            elif ranges:
                return ranges, columns, ""
        return unreadable

    def check_declared_names(self, table: str) -> None:
        """Raise AmbiguityError if no row so far had one of the declared columns."""
        if self._declared and (unknown := [name for name in self.names if name not in self._seen]):
            raise AmbiguityError(
                f"{table} has no `{unknown[0]}` column, which `time_columns` names. Found these "
                f"columns: {', '.join(self._seen):.500}"
            )
