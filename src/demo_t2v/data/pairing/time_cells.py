"""Parse the cells that hold times. A function raises ValueError if a cell has another form."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, Final

from demo_t2v.data.pairing.cells import format_path, parse_literal
from demo_t2v.data.pairing.column_names import split_name
from demo_t2v.data.pairing.column_words import ENDS, STARTS

_BLANKS: Final = {"", "-", "[]", "na", "n/a", "nan", "none", "null"}
_NUMBER: Final = re.compile(r"(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?")
_CLOCK_TIME: Final = re.compile(r"\d+(:\d+){1,2}(\.\d*)?")
_THOUSANDS: Final = re.compile(r",\d{3}\b")
_OPEN_END: Final = re.compile(r"-1([.,]0*)?")
_NEAR_ZERO: Final = re.compile(r"-0[.,][0-4]\d*")
"""Matches the slightly negative start that ffprobe reports for many files."""

_DASHES: Final = ("-->", "->", "--", " - ", "\u2013", "\u2014", "to")
_HYPHEN_AFTER_TIME: Final = re.compile(r"([\d.s])-")
_HYPHEN_AFTER_SPACE: Final = re.compile(r"([\d.s]) -")
_ADJACENT_STRINGS: Final = re.compile(r"""(['"])\s+(['"])""")
_SPACED_UNIT: Final = re.compile(r"(\d) (m?s)\b")
_SEPARATORS: Final = re.compile(r"""[\s,;|/>~'"()\[\]]+""")
_AFTER_COLON: Final = re.compile(r":(\d*)")


def is_blank(text: str) -> bool:
    """Return True if a cell is empty or has a placeholder such as `NA`."""
    return text.lower() in _BLANKS


def is_open_end(text: str) -> bool:
    """Return True if an end or a length stands for the rest of the video."""
    return is_blank(text) or _OPEN_END.fullmatch(text) is not None


def parse_start(text: str, unit: str) -> float:
    """Apply `parse_time` to a start, which may be blank or slightly negative."""
    return 0 if is_blank(text) or _NEAR_ZERO.fullmatch(text) else parse_time(text, unit)


def parse_time(text: str, unit: str) -> float:
    """Return a number in `unit`. Seconds may also be written as `MM:SS` or `HH:MM:SS`."""
    if unit != "s" and _THOUSANDS.search(text):  # `1,500` may be 1.5 or 1500
        raise ValueError(text)
    number = text.removesuffix(unit).rstrip().replace(",", ".")
    if _NUMBER.fullmatch(number):
        return float(number)
    if unit != "s" or not _CLOCK_TIME.fullmatch(number):
        raise ValueError(text)
    seconds = 0.0
    for part in number.split(":"):
        seconds = 60 * seconds + float(part)
    return seconds


def list_times(cell: Any) -> list[str]:
    """Return the time in a start or end cell, or the times if the cell is a list."""
    text = format_path(cell)
    return _split_at_separators(text) if text.startswith("[") else [text]


def list_ranges(cell: Any, unit: str, is_declared: bool) -> list[tuple[str, str]]:
    """Return the start and end of each range in a cell such as `4-9` or `[[2, 5], [13, 16]]`.

    Objects and colons between a start and an end are accepted only if the column `is_declared`,
    because an object's keys may name another unit, and `10:20` may be one time.
    """
    text = format_path(cell)
    if "{" in text and not is_declared:
        raise ValueError(text)
    value = None
    if isinstance(cell, str) and text.startswith(("[", "(", "{")):
        # NumPy prints `['4' '9']`, which Python would read as one string.
        value = parse_literal(_ADJACENT_STRINGS.sub(r"\1, \2", text))
    at_colons = is_declared and is_split_at_colons(text, unit)
    times = _flatten(cell if value is None else value, at_colons)
    return [*zip(times[::2], times[1::2], strict=True)]


def is_split_at_colons(text: str, unit: str) -> bool:
    """Return True if the colons of a declared range separate its start and end, as in `40:80`."""
    if ":" not in text or "{" in text or "~" in _mark_dashes(text):
        return False
    parts = _AFTER_COLON.findall(text)
    has_clock_times = len(parts) > 1 and all(len(part) == 2 and part < "60" for part in parts)
    return unit != "s" or not has_clock_times


def _flatten(value: Any, at_colons: bool) -> list[str]:
    """Return the starts and ends in a text, an object or a list, in turn."""
    if isinstance(value, Mapping):
        return [_get_bound(value, STARTS), _get_bound(value, ENDS)]
    if not isinstance(value, list | tuple):
        text = format_path(value)
        return _split_text(text.replace(":", " ") if at_colons else text) or [""]
    items = [_flatten(item, at_colons) for item in value if item not in ([], ())]
    is_one_range = [*map(len, items)] == [1, 1]
    if not is_one_range and any(len(item) % 2 for item in items):  # moments, or a bounding box
        raise ValueError(value)
    return [time for item in items for time in item]


def _get_bound(record: Mapping[Any, Any], words: Collection[str]) -> str:
    """Return the value of the only key that has one of the words, such as `start_sec`."""
    (value,) = (value for key, value in record.items() if split_name(str(key)).has(words))
    return format_path(value)


def _split_text(text: str) -> list[str]:
    """Split `4-9`, `4 s to 9 s`, `0-3; 3-7` or NumPy's `[4. 9.]` into times."""
    is_list = text.startswith(("[", "("))
    text = _SPACED_UNIT.sub(r"\1\2", _mark_dashes(text.strip("[]() ")))
    if not is_list and "~" not in text and not is_open_end(text.rpartition(" ")[2]):
        text = _HYPHEN_AFTER_SPACE.sub(r"\1~", text)  # `4 -9` is a range, unlike `[4 -9]`
    parts = [part.strip() for part in text.split("~")]
    if len(parts) == 2 and parts[0] and {*"".join(parts)}.isdisjoint(" ;'\""):
        return parts  # commas are decimal commas, as in `3,1-7,5`
    return _split_at_separators(text)


def _mark_dashes(text: str) -> str:
    """Write every dash between two times as `~`, so that the remaining hyphens are signs."""
    text = " ".join(text.split())
    for dash in _DASHES:
        text = text.replace(dash, "~")
    return _HYPHEN_AFTER_TIME.sub(r"\1~", text)


def _split_at_separators(text: str) -> list[str]:
    return [part for part in _SEPARATORS.split(text) if part]
