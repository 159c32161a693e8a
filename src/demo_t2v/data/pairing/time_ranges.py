"""Read the time ranges of a caption table, from `time_columns` or from columns with known names."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache, reduce
from itertools import product
from typing import Any, Final

from demo_t2v.core.messages import quote_value
from demo_t2v.data.pairing.columns import Cells, format_path
from demo_t2v.data.pairing.pairs import AmbiguityError
from demo_t2v.data.tables import normalize_column_name
from demo_t2v.data.tables.records import MEDIA_FILE_NAME, get_spreadsheet_error
from demo_t2v.data.video.sampling import TimeRange

UNREADABLE: Final = TimeRange(-1.0, -1.0)
"""Stands for times that cannot be read. No table gives this range."""
UNITS: Final = {"s": 1, "ms": 1000, "us": 1_000_000, "frames": 1}
"""The divisor that converts each unit to seconds or frames."""

TIME_COLUMN: Final = re.compile(r"(^|_)(start|begin|end|timestamp|(cut|span|segment|range)$)|^ts$")
OTHER_UNIT: Final = re.compile(r"micro|nano|(?<![a-z])([un]s|min(ute)?s?|hours?|pct)(?![a-z:])")
_TIME_NAME: Final = re.compile(
    r".*(frame|milli|(?<![a-z])(sec|ms(ec)?(?![a-z]))).*|(.*_(?=.*time))?([\W_]|start|begin|end"
    r"|stop|time|stamp|code|cut|span|segment|range|action|caption|clip|event|scene|shot|video"
    r"|source|orig(inal)?|offset|sec(ond)?|(h+:)?mm:ss|ms(ec)?|at|in|s|t)+"
    r"|.*time(stamp)?_(str|realigned|rel(ative)?|abs(olute)?|raw|float)"
)
"""Matches `clip_start` or `narration_start_sec`, but not `age_range` or `start_time_ticks`."""
LENGTH_NAME: Final = re.compile(
    r"(.*_|video|clip)?(duration|dur|length|len|runtime)([\W_].*|seconds)?|frames?_?count"
    r"|((n|nb|num|total|video)_?)?(frames|seconds)"
)
_DURATION_NAME: Final = re.compile(r"duration[\W_]*(s|secs?|seconds|ms|frames)?\W*")
START: Final = re.compile("start|begin")
_END: Final = re.compile(r"(^|_)(end|stop)")
DATE: Final = re.compile(
    r"""[\[('" ]*+(?:\d{4}[-:]\d\d[-:]|\d{4}\.\d\d?\.|\d\d?([-.])\d\d?\1\d{4}|1\d{9}(\d{3})*\b"""
    r"|(19|20)\d\d(0[1-9]|1[0-2])(\d\d[-_ T]?\d{4})|(19|20)\d\d-(0[1-9]|1[0-2])$"
    r"|(?!00)\d\d([-.])(?!00)\d\d\8\d\d\b|\d+/\d+/\d|\d{4}(-\d-|\s?[\u5e74\ub144])|.*\d\s*[ap]m\b"
    r"|[\d:.]+\s*(z|utc|gmt)\b|[\d:.]+\+\d\d:\d\d$"
    r"|(.*[\W\d])?(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec))",
    re.IGNORECASE,
)
"""Matches the start of a date, a Unix time or a time of day with a zone, AM or PM."""
_TIME: Final = re.compile(r"\d+(?::\d+){0,2}(?:\.\d+)?(?:[eE][-+]?\d+)?")
_DASH: Final = r"(?:(?<![eE])-+>?|[\u2013\u2014~]|to)"
_SEPARATOR: Final = re.compile(rf"""(?:[\s,;'"()\[\]>/|]|{_DASH})+""")
_LIKE_A_RANGE: Final = re.compile(rf"(from)?\W*\d[^-]*{_DASH}[^-]*\d\D*|[\[{{](?=.*\d)[^,]*,[^,]*")
_NEGATIVE: Final = re.compile(r"""(^|[,;(\['"])\s*-\d|^\[.*\s-\d""")
_OPEN_END: Final = re.compile(r"""(^|(?<=[,;\s'"]))-1([.,]0*)?(?![\d.])""")
_NEAR_ZERO: Final = re.compile(r"-0[.,][0-4]\d*")
"""Matches the slightly negative start that ffprobe reports for many files."""
_NO_TIME: Final = {"", "-", "[]", "na", "n/a", "nan", "none", "null"}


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
        has_length = len(names) == 2 and ("+" in columns or bool(LENGTH_NAME.fullmatch(names[1])))
        return cls(names, unit.strip(), has_length, is_declared=True)

    @property
    def option(self) -> str:
        """The value of `time_columns` that reads these columns, such as `start,end:s`."""
        return f"{('+' if self.has_length else ',').join(self.names)}:{self.unit}"

    def parse(self, cells: Sequence[Any]) -> list[TimeRange]:
        """Return the ranges in a row's cells, or `[UNREADABLE]`. Empty cells give no range."""
        texts = [format_path(cell) for cell in cells]
        filled = [t for t in (texts[:1] if self.has_length else texts) if t.lower() not in _NO_TIME]
        if not filled or (not self.is_declared and all(map(DATE.match, filled))):
            return []
        try:
            pairs = zip(*self._split(texts), strict=True)
            return [self._parse_range(*pair) for pair in pairs] or [UNREADABLE]
        except ValueError:
            return [UNREADABLE]

    def describe_problem(self, cells: Sequence[Any]) -> str:
        """Explain why a row whose range is `UNREADABLE` cannot be used."""
        texts = (quote_value(format_path(cell)) for cell in cells)
        found = " and ".join(map("{} in `{}`".format, texts, self.names))
        form = "seconds, MM:SS or HH:MM:SS" if self.unit == "s" else f"plain numbers ({self.unit})"
        return (
            f"Cannot read the time range from {found}. Write {form}. If the captions describe "
            "whole videos, set `time_columns` to none."
        )

    def _split(self, texts: Sequence[str]) -> list[list[str]]:
        """Return the starts and the ends in a row's cells."""
        if len(texts) == 2:
            return [re.findall(r"""[^\s,'"\[\]]+""", t) if t[:1] == "[" else [t] for t in texts]
        text = re.sub(r"(?<=\d)\s+(?=m?s\b)", "", texts[0])
        if self.is_declared and "{" in text:  # such as {"start_sec": 2, "end_sec": 4}
            keys = (rf"""(?i)['"](?:{key})\w*['"]: *""" for key in ("start|begin", "end|stop"))
            sides = [re.findall(key + r"""['"]?([^'",}]*)""", text) for key in keys]
            return sides if len(sides[0]) == text.count("{") else [[], []]
        if self.is_declared and not re.search(rf"(?<!:){_DASH}", text):
            has_clock_times = text.count(":") > 1 and not re.search(r":(?![0-5]\d\b)", text)
            if self.unit != "s" or not has_clock_times:
                text = text.replace(":", " ")  # such as `40:80`
        text = _OPEN_END.sub("none", text)
        parts = re.split(rf"\s*{_DASH}\s*", text.strip("[]()"))  # keeps decimal commas
        if len(parts) != 2 or any(re.search(r"[\s;'\"]", part) for part in parts):
            parts = [*filter(None, _SEPARATOR.split(text))]
        return [[], []] if _NEGATIVE.search(text) else [parts[::2], parts[1::2]]

    def _parse_range(self, first: str, last: str) -> TimeRange:
        is_from_start = first.lower() in _NO_TIME or _NEAR_ZERO.fullmatch(first)
        start = 0 if is_from_start else self._parse_time(first)
        is_open = last.lower() in _NO_TIME or _OPEN_END.fullmatch(last)
        end = math.inf if is_open else self._parse_time(last) + (start if self.has_length else 0)
        scale, in_frames = UNITS[self.unit], self.unit == "frames"
        return TimeRange(start / scale, end / scale, in_frames, is_declared=self.is_declared)

    def _parse_time(self, text: str) -> float:
        """Convert a number in the column's unit, or `MM:SS` or `HH:MM:SS` to seconds."""
        number = text.removesuffix(self.unit).rstrip().replace(",", ".")
        number = number.removesuffix(".")  # NumPy prints 4.0 as `4.`
        number = f"0{number}" if number.startswith(".") else number
        # In frames or milliseconds, `0:03` has another unit, and `1,500` may be 1500.
        is_unclear = self.unit != "s" and re.search(r":|,\d{3}\b", text)
        if is_unclear or not _TIME.fullmatch(number):
            raise ValueError(text)
        return reduce(lambda total, part: 60 * total + part, map(float, number.split(":")))

    def may_hold_times(self, cells: Sequence[Any]) -> bool:
        """Return False for other content, such as dates, first frames or a single time."""
        if len(cells) == 2:
            texts = [*map(format_path, cells[:1] if self.has_length else cells)]
            texts = [t for t in texts if not (MEDIA_FILE_NAME.search(t) or DATE.match(t))]
            return any(re.search(r"\d", text) or get_spreadsheet_error(text) for text in texts)
        name = self.names[0]
        is_one_time = name == "ts" or bool(START.search(name)) != bool(_END.search(name))
        is_decimal = is_one_time and re.fullmatch(r"[\d.]+,\d+", str(cells[0]))
        ranges = [] if is_decimal else self.parse(cells)
        return bool(_LIKE_A_RANGE.fullmatch(str(cells[0])) if ranges == [UNREADABLE] else ranges)


def get_unit(name: str) -> str:
    """Return the unit that a column's name implies."""
    if re.search("frame|(?<!sec_)(idx|index)|^cut$", name):  # `cut` as in Open-Sora-Plan
        return "frames"
    if re.search(r"micro|\u03bcs|(?<![a-z])us(ec)?(?![a-z])", name):
        return "us"
    return "ms" if re.search(r"(?<![a-z])ms(ec)?(?![a-z])|ms$|milli", name) else "s"


def is_time_name(name: str) -> bool:
    """Return True for the name of a time in seconds, milliseconds or frames."""
    return bool(_TIME_NAME.fullmatch(name)) and not OTHER_UNIT.search(name)


@lru_cache
def _list_known_columns(header: tuple[str, ...]) -> list[TimeColumns]:
    """List the columns whose names stand for time ranges, in order of precedence."""
    used = [name for name in header if not name.startswith("ignored_")]
    names = [name for name in used if TIME_COLUMN.search(name) and is_time_name(name)]
    names.sort(key=lambda name: (name == "ts", "frame" in name))
    starts = [*filter(START.search, names)]
    pairs = [(start, START.sub(word, start)) for start in starts for word in ("end", "stop")]
    pairs = [pair for pair in pairs if pair[1] in used]
    singles = [(name,) for name in names if not any(name in pair for pair in pairs)]
    found = [TimeColumns(columns, get_unit(columns[0])) for columns in (*pairs, *singles)]
    if not any(_END.search(name) and ("time" in name or is_time_name(name)) for name in used):
        for start, length in product(starts, filter(_DURATION_NAME.fullmatch, used)):
            if get_unit(start) == get_unit(length):
                found.append(TimeColumns((start, length), get_unit(start), has_length=True))
    return found


class RangeReader:
    """Reads each row's ranges. `sample` has the first rows, and `option` is `time_columns`."""

    def __init__(self, sample: Cells, option: str | None) -> None:
        def is_filled(columns: TimeColumns) -> bool:
            rows = zip(*(sample[name] for name in columns.names), strict=True)
            return any(map(columns.may_hold_times, rows))

        self.is_detected = option is None
        self._declared = [] if option in (None, "none") else [TimeColumns.from_option(option)]
        self._sampled, self._seen = [*sample], dict.fromkeys(sample)
        self._certain = self._declared or [*filter(is_filled, self._list_columns(()))]
        """The columns in which any content that cannot be read makes a row unusable."""
        self.names = self._certain[0].names if self._certain else ()
        self._selected: list[tuple[TimeColumns, list[int]]] = []

    def _list_columns(self, header: Sequence[str]) -> list[TimeColumns]:
        names = tuple(dict.fromkeys([*self._sampled, *header]))  # a JSON record may omit its end
        return _list_known_columns(names) if self.is_detected else self._declared

    def select_header(self, header: Sequence[str]) -> list[int]:
        """Prepare for rows with this header, and return the indices of the cells to be read."""
        self._seen |= dict.fromkeys(header)
        self._selected = [
            (columns, [header.index(name) if name in header else -1 for name in columns.names])
            for columns in self._list_columns(header)
        ]
        return [index for _, indices in self._selected for index in indices]

    def read(self, row: Sequence[Any]) -> tuple[list[TimeRange], TimeColumns, str] | None:
        """Return a row's ranges, if it has any, their columns, and why they cannot be read."""
        unreadable = None
        for columns, indices in self._selected:
            cells = [row[index] for index in indices]
            is_time = columns in self._certain or columns.may_hold_times(cells)
            ranges = columns.parse(cells) if is_time else []
            if ranges == [UNREADABLE]:
                unreadable = unreadable or (ranges, columns, columns.describe_problem(cells))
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
