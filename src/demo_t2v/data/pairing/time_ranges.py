"""Read the start and end times in the rows of a caption table."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, reduce
from itertools import filterfalse, product
from typing import Any, Final

from demo_t2v.core.messages import quote_value
from demo_t2v.data.pairing.columns import Cells, format_path
from demo_t2v.data.pairing.pairs import AmbiguityError
from demo_t2v.data.tables.records import MEDIA_FILE_NAME, get_spreadsheet_error
from demo_t2v.data.video.sampling import TimeRange

UNREADABLE: Final = TimeRange(-1.0, -1.0)
"""Stands for times that cannot be read. No table gives this range."""
IGNORED_PREFIX: Final = "ignored_"
"""A column whose name starts with this prefix is never taken to hold times."""

_TIME_COLUMN: Final = re.compile(r"(^|_)(start|begin|end|timestamp|(cut|span|segment|range)$)")
TIME_NAME: Final = re.compile(
    r".*(time|frame|sec|milli|(?<![a-z])ms(?![a-z])).*|(?:[\W_]|start|begin|end|cut|span|segment"
    r"|range|action|caption|clip|event|scene|shot|video|offset|ms|at|s|t)+"
)
"""Matches `clip_start` or `narration_start_sec`, but not `start_x` or `age_range`."""
_DURATION_NAME: Final = re.compile(r"duration[\W_]*(s|secs?|seconds|ms|frames)?\W*")
_DATE: Final = re.compile(
    r"\d{4}[-:]\d\d[-:]|\d{4}\.\d\d?\.|\d\d?([-.])\d\d?\1\d{4}|\d{8}[-_ T]\d{4}|\d{10}"
    r"|(?!00)\d\d([-.])(?!00)\d\d\2\d\d\b|\d+/\d+/\d|\d{4}(-\d-|\s?[\u5e74\ub144])|.*\d\s*[ap]m\b"
    r"|(19|20)\d\d-(0[1-9]|1[0-2])$|[\d:.]+\s*(z|utc|gmt)\b|[\d:.]+\+\d\d:\d\d$"
    r"|(.*[\W\d])?(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)",
    re.IGNORECASE,
)
"""Matches the start of a date, a Unix time or a time of day with a zone, AM or PM."""
_TIMES: Final = re.compile(r"""\W*+\d[\d\s.,:;'"()\[\]>\u2013eEms+-]*""")
"""Matches positions in a video, such as `0:01.5` or `[30, 90]`."""
_TIME: Final = re.compile(r"\d+(?::\d+){0,2}(?:\.\d+)?(?:[eE][-+]?\d+)?")
_DASH: Final = r"(?:(?<![eE])-+>?|[\u2013\u2014~]|to)"
_SEPARATOR: Final = re.compile(rf"""(?:[\s,;'"()\[\]>/|]|{_DASH})+""")
_WORDY_RANGE: Final = re.compile(
    rf"(from)?\W*\d[\d:.,]*\s*[a-z]*\s*{_DASH}\s*\d[\d:.,]*\s*[a-z]*\W*|\[?\{{.*(start|begin).*"
    r"|[\[(](?=.*\d).*,.*[\])]"
)
"""Matches a range that `_TIMES` does not, such as `20 sec - 24 sec` or `[20, None]`."""
_NEGATIVE: Final = re.compile(r"""(^|[,;(\['"])\s*-\d|^\[.*\s-\d""")
_WHOLE_VIDEO: Final = re.compile(r"""[\s(\['"]*0([.,]0+)?['",;\s]+-1([.,]0+)?[\s)\]'"]*""")
_NEAR_ZERO: Final = re.compile(r"-0[.,][0-4]\d*")
"""Matches the slightly negative start that ffprobe reports for many files."""
NO_TIME: Final = {"", "-", "[]", "na", "n/a", "nan", "none", "null"}
"""Ways in which tables mark a missing value."""
_START: Final = re.compile("start|begin")
_END: Final = re.compile(r"(^|_)(end|stop)")
_FORMATS: Final = {
    "s": "times as seconds, MM:SS or HH:MM:SS",
    "ms": "milliseconds as plain numbers",
    "frames": "frames as plain numbers",
}


@dataclass(frozen=True)
class TimeColumns:
    """A start column with an end or duration column, or one column whose cells hold both times."""

    names: tuple[str, ...]
    has_duration: bool = False

    @cached_property
    def _unit(self) -> str:
        return get_unit(self.names[0])

    def parse(self, cells: Sequence[Any]) -> list[TimeRange]:
        """Return the ranges in a row's cells, or `[UNREADABLE]`. Dates give no range."""
        texts = [format_path(cell) for cell in cells]
        positions = texts[:1] if self.has_duration else texts
        if all(map(_lacks_position, positions)):
            return []
        try:
            times = self._parse_times(texts)
        except ValueError:
            return [UNREADABLE]
        scale = 1000 if self._unit == "ms" else 1
        return [
            TimeRange(start / scale, end / scale, self._unit == "frames")
            for start, end in zip(times[::2], times[1::2], strict=True)
        ]

    def describe_problem(self, cells: Sequence[Any]) -> str:
        """Explain why a row whose range is `UNREADABLE` cannot be used."""
        found = " and ".join(
            f"{quote_value(format_path(cell))} in `{name}`"
            for name, cell in zip(self.names, cells, strict=True)
        )
        return (
            f"Cannot read the time range from {found}. Write {_FORMATS[self._unit]}. If the "
            f"captions describe the whole video, {_describe_renaming(self.names[0])}."
        )

    def _parse_times(self, texts: Sequence[str]) -> list[float]:
        """Return alternating starts and ends. Raises ValueError if any part is not a time."""
        if _WHOLE_VIDEO.fullmatch(" ".join(texts)):
            return [0, math.inf]
        if len(texts) == 2:  # an empty cell leaves that side open
            is_from_start = texts[0].lower() in NO_TIME or _NEAR_ZERO.fullmatch(texts[0])
            start = 0 if is_from_start else self._parse_time(texts[0])
            end = math.inf if texts[1].lower() in NO_TIME else self._parse_time(texts[1])
            return [start, start + end if self.has_duration else end]
        text = re.sub(r"(?<=\d)\s+(?=m?s\b)", "", texts[0])
        parts = re.split(rf"\s*{_DASH}\s*", text.strip("[]()"))  # keeps decimal commas
        if len(parts) != 2 or any(re.search(r"[\s;'\"]", part) for part in parts):
            parts = [*filter(None, _SEPARATOR.split(text))]
        if not parts or len(parts) % 2 or _NEGATIVE.search(text):
            raise ValueError(text)
        return [*map(self._parse_time, parts)]

    def _parse_time(self, text: str) -> float:
        """Convert a number in the column's unit, or `MM:SS` or `HH:MM:SS` to seconds."""
        number = text.removesuffix(self._unit).rstrip().replace(",", ".")
        number = number.removesuffix(".")  # NumPy prints 4.0 as `4.`
        number = f"0{number}" if number.startswith(".") else number
        # In frames or milliseconds, `0:03` has another unit, and `1,500` may be 1500.
        is_unclear = self._unit != "s" and re.search(r":|,\d{3}\b", text)
        if is_unclear or not _TIME.fullmatch(number):
            raise ValueError(text)
        return reduce(lambda total, part: 60 * total + part, map(float, number.split(":")))


def parse_pairs(text: str) -> list[TimeRange]:
    """Return the pair or the list of pairs in a cell of any column, or [] for other content."""
    if not _TIMES.fullmatch(text.replace("to", "-")) or _is_date_or_decimal(text):
        return []
    pairs = TimeColumns(("timestamp",)).parse([text])
    is_flat_list = len(pairs) > max(1, len(re.findall(r"[\[(]", text)))  # such as a bounding box
    return [] if is_flat_list or pairs == [UNREADABLE] else pairs


def suggest_ignoring(name: str) -> str:
    """Return the advice for a refused column whose times should not be used."""
    return (
        "To keep the clips whole, or to continue a run that has already trained on this table, "
        f"{_describe_renaming(name)}."
    )


def _describe_renaming(name: str) -> str:
    return f"rename `{name}` to `{IGNORED_PREFIX}{name}`"


def list_videos_of_rows(columns: Cells, path: Sequence[str]) -> list[tuple[str, ...]]:
    """Return each row's cells in the path columns."""
    return [*zip(*(map(format_path, columns[name]) for name in path), strict=True)]


def get_unit(name: str) -> str:
    """Return the unit that a column's name implies: `frames`, `ms` or `s`."""
    if "frame" in name or name == "cut":  # as in Open-Sora-Plan
        return "frames"
    return "ms" if re.search(r"(?<![a-z])ms(ec)?(?![a-z])|ms$|milli", name) else "s"


def _lacks_position(text: str) -> bool:
    """Return True if a cell is empty or holds a date."""
    return text.lower() in NO_TIME or _DATE.match(text) is not None


def _is_date_or_decimal(text: str) -> bool:
    """Return True for dates, Unix times and a number with a decimal comma, such as `2,5`."""
    return _starts_with_date(text) or re.fullmatch(r"[\d.]+,\d+", text) is not None


def _starts_with_date(text: str) -> bool:
    """Return True for a date or a Unix time, or a list of them."""
    return _DATE.match(text.lstrip("[('\" ")) is not None


def _list_filled_cells(columns: Cells, *names: str) -> list[str]:
    """List the cells of the named columns that are neither empty nor dates."""
    texts = (format_path(cell) for name in names for cell in columns[name])
    return [text for text in texts if not _lacks_position(text)]


def _may_hold_times(texts: Sequence[str]) -> bool:
    """Return False for cells of another kind, such as place names or the files of first frames."""
    others = sum(
        not get_spreadsheet_error(text)
        and (not re.search(r"\d", text) or MEDIA_FILE_NAME.search(text) is not None)
        for text in texts
    )
    return not texts or 2 * others < len(texts) or any(map(_TIMES.fullmatch, texts))


def _holds_ranges(texts: Sequence[str]) -> bool:
    """Return True if most of the cells with times have a start and an end."""
    texts = [text for text in texts if not re.match(r"\d+([-.])\d+\1", text)]  # dates
    counts = []
    for text in filter(_TIMES.fullmatch, texts):
        count = len(_TIME.findall(text))
        counts.append(count + 1 if text.endswith("-") else count)  # `20-` has an open end
    if not counts:
        return 2 * sum(bool(_WORDY_RANGE.fullmatch(text)) for text in texts) > len(texts)
    return 2 * sum(count % 2 == 0 for count in counts) > len(counts)


def _is_range_column(columns: Cells, name: str) -> bool:
    """Return True if a column holds ranges. If its name suggests one time, `2,5` means 2.5."""
    texts = _list_filled_cells(columns, name)
    if name == "ts" or (_START.search(name) and not _END.search(name)):
        texts = [*filterfalse(_is_date_or_decimal, texts)]
    return _holds_ranges(texts)


def _find_duration(table: str, columns: Cells, starts: Sequence[str]) -> TimeColumns | None:
    """Combine a start column with a duration. Raises AmbiguityError if their units may differ."""
    durations = [*filter(_DURATION_NAME.fullmatch, columns)]
    starts = [
        name
        for name in starts
        if (texts := _list_filled_cells(columns, name)) and _may_hold_times(texts)
    ]
    if not starts or not durations or any(map(_END.search, filter(TIME_NAME.fullmatch, columns))):
        return None
    for start, duration in product(starts, durations):
        if get_unit(start) == get_unit(duration):
            return TimeColumns((start, duration), has_duration=True)
    raise AmbiguityError(
        f"{table}: `{starts[0]}` and `{durations[0]}` may have different units. If the units are "
        f"equal, rename `{durations[0]}` to `duration_{get_unit(starts[0])}`. Otherwise, add the "
        "columns `start_time` and `end_time` in seconds."
    )


def _check_for_unpaired_ends(table: str, columns: Cells, starts: Iterable[str]) -> None:
    """Raise AmbiguityError for a start and an end column whose names do not match."""
    ends = [
        name
        for name in filter(_END.search, filter(TIME_NAME.fullmatch, columns))
        if any(map(_TIMES.fullmatch, _list_filled_cells(columns, name)))
    ]
    for start, end in product(starts, ends):
        if start != end:
            raise AmbiguityError(
                f"{table}: `{start}` and `{end}` may or may not form a time range. If they do, "
                f"rename `{end}` to `{_START.sub('end', start)}` and give both the same unit. "
                f"{suggest_ignoring(start)}"
            )


def find_time_columns(table: str, columns: Cells, path: Sequence[str]) -> TimeColumns | None:
    """Find the columns of time ranges, even if their times cannot be read.

    Raises AmbiguityError if a video's rows have different times that do not form ranges, if a start
    and an end column do not match, or if the unit of a duration is unclear.
    """
    videos = list_videos_of_rows(columns, path)
    columns = {name: columns[name] for name in columns if not name.startswith(IGNORED_PREFIX)}
    names = sorted(filter(_TIME_COLUMN.search, columns), key=lambda name: "frame" in name)
    times = [
        name for name in names if any(map(_TIMES.fullmatch, _list_filled_cells(columns, name)))
    ]
    certain = sorted(filter(TIME_NAME.fullmatch, names), key=lambda name: name not in times)
    starts = [*filter(_START.search, certain)]
    pairs = [
        (start, end)
        for start in starts
        for end in (_START.sub(word, start) for word in ("end", "stop"))
        if end in columns and _may_hold_times(_list_filled_cells(columns, start, end))
    ]
    singles = [(name,) for name in certain if _is_range_column(columns, name)]
    choices: list[tuple[str, ...]] = [*pairs, *singles]
    if filled := [choice for choice in choices if _list_filled_cells(columns, *choice)]:
        return TimeColumns(min(filled, key=lambda choice: choice[0] not in times))
    if found := _find_duration(table, columns, starts):
        return found
    if "ts" in columns:  # as in TVR, whereas other tables store a Unix time under this name
        if _is_range_column(columns, "ts"):
            return TimeColumns(("ts",))
        times.append("ts")
    _check_for_unpaired_ends(table, columns, [name for name in starts if name in times])
    for name in times:
        cells = zip(videos, map(format_path, columns[name]), strict=False)
        rows = {
            (video, text)
            for video, text in cells
            if any(video) and _TIMES.fullmatch(text) and not _starts_with_date(text)
        }
        if len(rows) > len({video for video, _ in rows}):
            raise AmbiguityError(
                f"{table}: The rows of a video have different times in `{name}`, but no clear "
                "start and end. Add the columns `start_time` and `end_time` in seconds. "
                f"{suggest_ignoring(name)}"
            )
    # Only the first rows were sampled, so later rows may have times.
    empty = [pair for pair in pairs if not any(map(format_path, columns[pair[0]]))]
    return TimeColumns(empty[0]) if empty else None
