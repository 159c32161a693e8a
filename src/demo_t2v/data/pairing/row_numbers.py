"""Find the numbers in a row that has no time range, and tell which of them may be times."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum, auto
from functools import cached_property, lru_cache
from typing import Any, Final, NamedTuple

from demo_t2v.data.pairing.cells import QUOTED, format_path
from demo_t2v.data.pairing.column_names import ColumnName, Content, split_name
from demo_t2v.data.pairing.column_words import POSITIONS
from demo_t2v.data.pairing.dates import is_date, is_time_on_day_zero
from demo_t2v.data.pairing.time_cells import parse_time
from demo_t2v.data.pairing.time_ranges import IGNORED_PREFIX, UNITS

_KNOWN_HEADERS: Final = {
    "WebVid": {"videoid", "name", "page_idx", "page_dir", "duration", "contenturl"},
    "OpenVid": {"aesthetic_score", "temporal_consistency_score", "frame", "fps", "seconds"},
}
"""These columns are exempt if at most one of a dataset's columns is missing."""
_ABOUT_ZERO: Final = {"s": 0.1, "ms": 100, "us": 100_000, "frames": 1}
"""The latest time in each unit that is still the start of a video."""

_NUMBER: Final = re.compile(r"\d+(?:\.\d+)?")
_PLAIN_NUMBER: Final = re.compile(r"\d{1,9}(?:\.\d+)?")
"""Matches a number with too few digits to be a Unix time."""
_CLEARLY_NO_TIME: Final = re.compile(r"\D*+|20\d\d-\d\d-\d.*|https?://.*|[\da-f]{32,}")
"""A shortcut for the commonest cells: those without digits, ISO dates, URLs and hashes."""
_KEY: Final = re.compile(r"\b[a-z]\w* *[=:] *(\d)")
"""Matches up to the first digit of a value, as in `start=8`."""
_FILE_OR_URL: Final = re.compile(r"://|\.[a-z]\w{2,3}\W?$")
_WORD: Final = re.compile(r"[^\W_]+")
_LETTERS: Final = re.compile(r"[^\W\d_]+")
_ISO_DURATION: Final = re.compile(r"PT[\d.HMS]+")
_WORDS_IN_TIMES: Final = frozenset({
    *("start", "begin", "end", "stop", "from", "to", "and", "time", "t", "pt"),
    *("h", "m", "min", "mins", "minute", "minutes", "s", "sec", "secs", "second", "seconds"),
    *("ms", "us", "f", "frame", "frames", "e", "\u79d2", "\u5206"),
})  # fmt: skip
"""The words that a cell with times may have, as in `from 0m2s to 0m4s`. Others count as prose."""
_PREFIXES_OF_TIMES: Final = ("pt", "t", "f", "frame")
_NUMPY_SCALAR: Final = re.compile(r"np\.(float|int)\d+")
_MAX_TEXT_LENGTH: Final = 200


class Evidence(IntEnum):
    """The strongest reason for which a row may ask."""

    TIME = auto()
    NUMBERS = auto()
    LENGTH_AT_MOST = auto()


class UnreadColumn(NamedTuple):
    """A column that is neither exempt nor used for the path."""

    position: int
    name: str
    words: ColumnName
    content: Content

    @property
    def may_start_length(self) -> bool:
        """True if a length next to this column may complete a range."""
        if self.content is Content.TIME:
            return self.words.may_be_start
        return self.content is Content.UNKNOWN and self.words.has(POSITIONS)


class UnreadColumns:
    """The columns of a header that may hold times.

    Args:
        written: Maps each column's normalized name to its name as the table writes it.
        path: The columns that hold the path.
        caption: The position of the caption column.
    """

    def __init__(self, written: Mapping[str, str], path: Sequence[str], caption: int) -> None:
        has_header = not any(map(_NUMBER.fullmatch, written.values()))
        self.min_numbers = 2 if has_header else 1
        """The numbers that a row needs to ask. A first row may have passed for a header."""
        exempt = {*path, *_list_exempt_names(written)}
        self.columns: list[UnreadColumn] = []
        for position, (name, text) in enumerate(written.items()):
            words = split_name(text)
            content = Content.TEXT if position == caption else words.content
            if name not in exempt and content is not Content.EXEMPT:
                self.columns.append(UnreadColumn(position, name, words, content))
        self.times = [column for column in self.columns if column.content is Content.TIME]
        others = [column for column in self.columns if column not in self.times]
        others.sort(key=lambda column: column.content is not Content.UNKNOWN)
        self._others = [(column, column.content is Content.UNKNOWN) for column in others]
        """The remaining columns, starting with those in which a plain number counts."""

    def find_evidence(self, row: Sequence[Any]) -> Evidence:
        """Classify a row as `RowNumbers` would, but fast enough for millions of rows."""
        count = 0
        for column in self.times:
            text = format_path(row[column.position])
            if not _CLEARLY_NO_TIME.fullmatch(text):
                if is_after_start(text, column.words):
                    return Evidence.TIME
                count += _count_numbers(column, text)
        for column, counts_plain_number in self._others:
            if count >= self.min_numbers:
                break
            text = format_path(row[column.position])
            if _PLAIN_NUMBER.fullmatch(text):
                count += counts_plain_number
            elif may_count(text, column.content) and not _CLEARLY_NO_TIME.fullmatch(text):
                count += _count_numbers(column, text)
        return Evidence.NUMBERS if count >= self.min_numbers else Evidence.LENGTH_AT_MOST


def _list_exempt_names(written: Mapping[str, str]) -> Iterator[str]:
    if "model_hash" in written:  # a manifest of `generate`
        yield from written
    for names in _KNOWN_HEADERS.values():
        if len(names - written.keys()) <= 1:
            yield from names
    yield from (name for name in written if name.startswith((IGNORED_PREFIX, "unnamed:_0")))
    first, second, *_ = *written.values(), "", ""
    if not first.strip() and second.strip():  # the index of pandas has no name
        yield "1"


class NumberCell(NamedTuple):
    """A cell with at least one number."""

    column: UnreadColumn
    text: str
    numbers: tuple[float, ...]

    @property
    def value(self) -> float | None:
        """The cell's one time or length, or None if it has another form, such as a list."""
        if _ISO_DURATION.fullmatch(self.text):
            return math.nan
        return _parse_signed_time(self.text, self.column.words.unit)

    @property
    def is_length(self) -> bool:
        """True if the cell holds one length."""
        return self.column.content is Content.LENGTH and self.value is not None

    @property
    def counted_numbers(self) -> tuple[float, ...]:
        """The numbers, unless the cell is a length. A time such as `0:00:00` is one number."""
        if len(self.numbers) > 1 and self.column.content is Content.TIME and self.value is not None:
            return self.numbers[-1:]
        return () if self.is_length else self.numbers


def _read_cell(column: UnreadColumn, text: str) -> NumberCell | None:
    """Return a cell with its numbers, or None if it has none that count."""
    if may_count(text, column.content) and (numbers := _list_numbers(text, column.words)):
        return NumberCell(column, text, numbers)
    return None


@lru_cache(maxsize=256)
def _count_numbers(column: UnreadColumn, text: str) -> int:
    cell = _read_cell(column, text)
    return len(cell.counted_numbers) if cell else 0


@dataclass(frozen=True)
class RowNumbers:
    """The cells with numbers in a row that has no time range."""

    where: str
    header: UnreadColumns
    row: Sequence[Any]

    @cached_property
    def cells(self) -> list[NumberCell]:
        """The cells whose numbers are not exempt."""
        cells = (_read_cell(c, format_path(self.row[c.position])) for c in self.header.columns)
        return [cell for cell in cells if cell]

    @cached_property
    def numbers(self) -> tuple[float, ...]:
        """All numbers other than lengths."""
        return tuple(number for cell in self.cells for number in cell.counted_numbers)

    @property
    def may_ask(self) -> bool:
        """True if the row asks, or does so for some videos."""
        return self.time is not None or self.has_enough_numbers or bool(self.lengths)

    @cached_property
    def has_enough_numbers(self) -> bool:
        """True if there are two numbers, or one that no header explains."""
        return len(self.numbers) >= self.header.min_numbers

    @cached_property
    def time(self) -> NumberCell | None:
        """The first cell that has a time word in its name, and a number other than about 0."""
        for column in self.header.times:
            if is_after_start(format_path(self.row[column.position]), column.words):
                return next(cell for cell in self.cells if cell.column == column)
        return None

    @cached_property
    def lengths(self) -> list[NumberCell]:
        """The lengths that count unless they are the video's own."""
        has_start = any(cell.column.may_start_length for cell in self.cells)
        return [
            cell
            for cell in self.cells
            if cell.column.content is Content.LENGTH
            and is_after_start(cell.text, cell.column.words)
            if has_start or cell.column.words.is_plural_unit
        ]


@lru_cache(maxsize=256)  # a table that does not ask repeats a few values, such as 0
def is_after_start(text: str, name: ColumnName) -> bool:
    """Return True if a cell has a number other than about 0, frame 1 or a placeholder of -1."""
    if text[:1].isdigit() and is_date(text, name.unit):  # a shortcut for millions of dates
        return name.has_time_word and is_time_on_day_zero(text)
    if not (numbers := _list_numbers(text, name)):
        return False
    value = _parse_signed_time(text, name.unit)
    return (max(numbers) if value is None else value) > _ABOUT_ZERO.get(name.unit, 0)


def _parse_signed_time(text: str, unit: str) -> float | None:
    with suppress(ValueError):
        value = parse_time(text.removeprefix("-"), unit if unit in UNITS else "s")
        return -value if text.startswith("-") else value
    return None


def may_count(text: str, content: Content) -> bool:
    """Return False for prose in a text column, and for a single ID, score or label."""
    if content is Content.TEXT:
        return "{" in text[:2]
    return content is not Content.LABEL or text.startswith(("[", "(", "{"))


def _list_numbers(text: str, name: ColumnName) -> tuple[float, ...]:
    """List the numbers of a cell, except for those in keys, dates, paths and prose."""
    if _PLAIN_NUMBER.fullmatch(text):
        return (float(text),)
    parts = [text]
    if text.startswith(("[", "(", "{")):
        parts = [QUOTED.sub("", text), *QUOTED.findall(text)]
    found: list[float] = []
    for part in parts:
        plain = part[:_MAX_TEXT_LENGTH].lower()
        if _FILE_OR_URL.search(plain):
            continue
        if is_date(plain, name.unit) and not (name.has_time_word and is_time_on_day_zero(plain)):
            continue
        plain = _KEY.sub(r"\1", _NUMPY_SCALAR.sub("", plain))
        if not _is_prose(plain):
            found += map(float, _NUMBER.findall(plain))
    return (*found,)


def _is_prose(text: str) -> bool:
    """Return True unless a text has more numbers than words, as `walk 1-5; run 6-9` has."""
    words = {w for w in _WORD.findall(text) if not _is_part_of_time(w)}
    numbers = len(_NUMBER.findall(text)) - sum(len(_NUMBER.findall(word)) for word in words)
    return len(words) >= numbers


def _is_part_of_time(word: str) -> bool:
    """Return True for `to`, `0m2s` or `f16`, but not for `dogs` or `h264`."""
    letters = _LETTERS.findall(word)
    if not _WORDS_IN_TIMES.issuperset(letters):
        return False
    return not letters or word[0].isdigit() or word.isalpha() or letters[0] in _PREFIXES_OF_TIMES
