"""Ask for `time_columns` if a row has no time range, but has numbers that could be one.

The numbers are not interpreted, so a column that is missing from the exemptions costs a question.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from fractions import Fraction
from functools import cache
from pathlib import Path
from typing import Any, Final

import numpy as np

from demo_t2v.core.errors import VideoError
from demo_t2v.core.messages import quote_value, truncate_text
from demo_t2v.core.shell import join_command
from demo_t2v.data.pairing import time_ranges as times
from demo_t2v.data.pairing.columns import format_path
from demo_t2v.data.pairing.pairs import QUOTED, AmbiguityError, UnreadNumbers
from demo_t2v.data.video.paths import find_video
from demo_t2v.data.video.sampling import TimeRange

_WEBVID: Final = {"videoid", "name", "page_idx", "page_dir", "duration", "contenturl"}
_OPENVID: Final = {"aesthetic_score", "temporal_consistency_score", "frame", "fps", "seconds"}
_NO_BOUND: Final = r"(?!.*(start|begin|end|stop|frame_?i)|(.*_)?(from|to|in|out|first|last)(_|$))"
_ROLES: Final = {
    "exempt": r"ignored_.*|.*aspect.*|"
    rf"{_NO_BOUND}((.*_)?(hw|wh|dims?|ratio)|.*(size|resolution|shape).*)",
    "text": r".*(cap|caption|prompt|description|sentence|(?<!con)text|title)s?|names?",
    "first": r"(t_?|time_?|frame_?)?(from|in|(?<!^)[01])(_?(time|frame|sec|ms))?",
    "range": r"((relevant|time|frame|clip|video)_?)?(window|moment|interval|segments|time)s?"
    r"(_(s|secs?|seconds|ms|frames))?",
    "length": times.LENGTH_NAME.pattern,
    "other": rf"{_NO_BOUND}(.*(rating|rate|date|year|seed|(?<!m)ids?|idx|index|key|hash|url|label"
    r"|class|category|quality|bytes)|.*(score|aesthetic|fps|width|height).*|unnamed:_0|aes|flow"
    r"|motion|[hw])",
}
"""Names by role. `first` is a start if it has a partner. Single `other` values are not times."""
_SECOND_NAME: Final = re.compile(r"end|stop|last|dur|len|num_|(^|_)(to|out|t?[12])(_|$)")
_LIKELY_NAME: Final = re.compile(rf"start|begin|from|first|^in|set$|time|{_SECOND_NAME.pattern}")
_ONE_TIME: Final = re.compile(r"-?\d*(:[0-5]\d){0,2}([.,]\d+)?\s*m?s?|PT[\d.HMS]+")
_UNIT_WORD: Final = r"(?:to|sec(?:ond)?s?|min(?:ute)?s?|frames?|[mu]?s|[hmfe\u79d2\u5206])"
_NOT_PROSE: Final = re.compile(
    rf"(pt|[ft]|frame)?(\d+{_UNIT_WORD}?)++|{_UNIT_WORD}|start|begin|end|stop|from|time|np|t|and"
    r"|(float|int)\d\d"
)
_KEY: Final = re.compile(r"\b[a-z]\w* *[=:] *(?=\d)")
_NUMBER: Final = re.compile(r"\d+(?:\.\d+)?")
_MAX_SHORT_SECONDS: Final = 5
_MAX_OPENED_VIDEOS: Final = 200
_MAX_KEPT_ROWS: Final = 5000
_Measure = Callable[[Path], tuple[float, int, Fraction]]  # aspect ratio, frame count and rate


def select_unread_columns(header: Sequence[str], path: Sequence[str]) -> dict[int, str]:
    """Return the columns that may hold times, by index."""
    if "model_hash" in header:  # a manifest of `generate`
        return {}
    exempt = {*path} if "2" in header else {*path, "1"}  # the unnamed index of pandas
    exempt.update(*(known for known in (_WEBVID, _OPENVID) if len(known - {*header}) <= 1))
    return {i: n for i, n in enumerate(header) if n not in exempt and _get_role(n) != "exempt"}


@cache
def _get_role(name: str) -> str:
    start = re.sub(r"(start|begin)_?(idx|index)|onset|offset", "start", name)
    is_start = times.START.search(start) and times.is_time_name(start)
    default = "start" if is_start else "time" if times.TIME_COLUMN.search(name) else ""
    return next((role for role, names in _ROLES.items() if re.fullmatch(names, name)), default)


def find_unread_numbers(
    where: str, cells: Sequence[Any], columns: dict[int, str], caption: int
) -> UnreadNumbers | None:
    """Return a row's numbers if there are several, or if one is named like a time."""
    found, numbers, time, has_only_lengths = {}, [], "", True
    for index, name in columns.items():
        role, text = "text" if index == caption else _get_role(name), format_path(cells[index])
        if (role == "text" and "{" not in text[:2]) or (role == "other" and text[:1] not in "[({"):
            continue
        if values := _list_numbers(text, name):
            found[name], is_one_time = text, _is_one_time(text, name)
            numbers += values[-1:] if is_one_time and role in ("start", "length") else values
            has_only_lengths &= role == "length" and is_one_time
            is_time = role in ("start", "time") if is_one_time else role == "range"
            if role == "first" and is_one_time:
                is_time = any(_SECOND_NAME.search(n) for n in columns.values() if n != name)
            if is_time and _get_role(time) not in ("start", "first"):
                time = name
    if len(numbers) < 2 or has_only_lengths:
        numbers = []
    return UnreadNumbers(where, found, (*sorted(numbers),), time) if numbers or time else None


def _is_one_time(text: str, name: str) -> bool:
    return bool(_ONE_TIME.fullmatch(text)) and (":" not in text or times.get_unit(name) == "s")


def _list_numbers(text: str, name: str) -> list[float]:
    """List the numbers of a cell, except for those in keys, dates, paths and prose."""
    if len(text) < 10 and _NUMBER.fullmatch(text):  # fast path for millions of rows
        return [float(text)]
    found: list[float] = []
    parts = [QUOTED.sub("", text), *QUOTED.findall(text)] if text[:1] in "[({" else [text]
    for part in (_KEY.sub("", part[:200].lower()) for part in parts):
        if not (numbers := _NUMBER.findall(part)) or re.search(r"://|\.[a-z]\w{2,3}\W?$", part):
            continue
        words = {word for word in re.findall(r"[^\W_]+", part) if not _NOT_PROSE.fullmatch(word)}
        count = len(numbers) - sum(len(_NUMBER.findall(word)) for word in words)
        if len(words) < count and (times.OTHER_UNIT.search(name) or not times.DATE.match(part)):
            found += map(float, numbers)
    return found


class UnreadNumberCheck:
    """Samples rows in one pass, and then opens a few of their videos."""

    def __init__(self) -> None:
        self._first: dict[int, tuple[int, int]] = {}  # only hashes, because there may be millions
        self._rows: list[tuple[str, UnreadNumbers, bool]] = []
        """Each row with its video, and whether it differs from that video's first row."""
        self._step, self._random = 1, random.Random(0)  # the same on every rank
        self._problem: tuple[str, UnreadNumbers] | None = None

    def add(self, key: str, row: UnreadNumbers) -> None:
        """Note a row of the video `key`."""
        hashes = hash(row.numbers), hash(row.cells.get(row.time))
        first = self._first.setdefault(hash(key), hashes)
        if row.time and first[1] != hashes[1] and _get_role(row.time) not in ("first", "range"):
            self._problem = self._problem or (f"The rows of {key} have different times", row)
        is_new = first is hashes or first != hashes
        if is_new and self._random.random() * self._step < 1 and (row.numbers or _parse_start(row)):
            self._rows.append((key, row, first != hashes))
        if len(self._rows) > _MAX_KEPT_ROWS:
            self._rows, self._step = self._rows[::2], 2 * self._step

    def ask(self, folder: Path, measure: _Measure, has_ranges: bool) -> None:
        """Raise AmbiguityError if a row needs an answer. Other rows may have ranges."""
        if self._problem:
            raise _make_question(*self._problem, has_ranges)
        keys = dict.fromkeys(key for key, *_ in self._rows)
        files = [(key, file) for key in keys if (file := find_video(folder, key)).exists()]
        if not files and self._step > 1:  # other rows may still have videos
            raise _make_question("The sampled videos are missing", self._rows[0][1], has_ranges)
        videos = {}
        for index in np.linspace(0, len(files) - 1, min(len(files), _MAX_OPENED_VIDEOS), dtype=int):
            with suppress(VideoError, OSError):  # training reports unusable videos
                videos[files[index][0]] = measure(files[index][1])
        inside, starts, differing = [], 0, {key for key, _, differs in self._rows if differs}
        for key, row, _ in (entry for entry in self._rows if entry[0] in videos):
            _, frames, rate = videos[key]
            seconds = float(frames / rate) if rate else 0
            if row.numbers and seconds > _MAX_SHORT_SECONDS:
                raise _make_question(f"{key} lasts {seconds:.1f} s", row, has_ranges)
            units = {times.get_unit(n) for n in row.cells if _get_role(n) != "length"} | {"s"}
            scale = max(rate if unit == "frames" else times.UNITS[unit] for unit in units)
            fits = row.numbers and max(row.numbers[0], row.numbers[1] - scale) < seconds * scale
            if fits and key in differing:  # an end may be rounded up by a second
                raise _make_question(f"The rows of {key} have different numbers", row, has_ranges)
            if start := _parse_start(row):
                starts += 1
                if start.start < (frames if start.in_frames else seconds):
                    inside.append((f"The row has a start that lies inside {key}", row))
        # Clips that are already cut have the starts of their sources, of which many lie outside.
        if inside and len(inside) >= 0.9 * starts:
            raise _make_question(*inside[0], has_ranges)


def _parse_start(row: UnreadNumbers) -> TimeRange | None:
    """Return a row's start, unless it is frame 1 or about 0, as ffprobe reports for whole files."""
    if (role := _get_role(row.time)) in ("", "time"):
        return None
    cells = [row.cells[row.time]] if role == "range" else [row.cells[row.time], ""]
    found = times.TimeColumns((), times.get_unit(row.time)).parse(cells)
    return next((each for each in found if each.start > (1 if each.in_frames else 0.1)), None)


def _make_question(reason: str, row: UnreadNumbers, has_ranges: bool) -> AmbiguityError:
    """Build the error that shows a row's numbers and the possible answers."""
    cells = ", ".join(f"`{n}` is {quote_value(truncate_text(t, 40))}" for n, t in row.cells.items())
    names = sorted(row.cells, key=lambda n: (_get_role(n) == "other", not _LIKELY_NAME.search(n)))
    singles = [name for name in names if _is_one_time(row.cells[name], name)]
    options = [f"{name}:{times.get_unit(name)}" for name in names if name not in singles]
    if len(singles) > 1:
        start, end = sorted(singles[:2], key=lambda name: bool(_SECOND_NAME.search(name)))
        sign = "+" if _get_role(end) == "length" else ","
        options.insert(0, f"{start}{sign}{end}:{times.get_unit(start)}")
    elif singles and ":" in row.cells[singles[0]] and _get_role(singles[0]) != "start":  # `0:40`
        options.append(f"{singles[0]}:s")
    options = [o for o in options if not (o.endswith(":s") and times.OTHER_UNIT.search(o[:-2]))]
    flags = [f"`{join_command(['--time-columns', o])}`" for o in options[:3] or ["START,END:s"]]
    # `none` would also drop the ranges of the other rows.
    whole = "prefix these columns with `ignored_`" if has_ranges else "pass `--time-columns none`"
    return AmbiguityError(
        f"{row.where}: {reason}, and these cells may hold a time range: {cells:.400}.",
        remedy=f"To train on time ranges, pass {' or '.join(flags)} (convert other units to "
        f"one of: {', '.join(times.UNITS)}). To use whole videos, or to continue a run on this "
        f"table, {whole}. If a config has several datasets, set this one's `time_columns`.",
    )
