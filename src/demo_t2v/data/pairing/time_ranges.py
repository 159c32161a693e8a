"""Read the start and end times in the rows of a caption table."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from typing import Any, Final

from demo_t2v.data.pairing.columns import Cells, format_path
from demo_t2v.data.pairing.pairs import AmbiguityError
from demo_t2v.data.video.sampling import TimeRange

_TIME_COLUMN: Final = re.compile(r"(^|_)(start|begin|end|timestamp|(cut|span|segment|range)$)")
_TIME_NAME: Final = re.compile(
    r".*(time|frame|sec|milli|(?<![a-z])ms(?![a-z])).*|(?:[\W_]|start|begin|end|cut|span|segment"
    r"|range|action|caption|clip|event|scene|shot|video|offset|ms|at|s|t)+"
)
"""Matches `clip_start` or `narration_start_sec`, but not `start_x` or `age_range`."""
_DATE: Final = r"\d{4}[-:]\d\d[-:]|\d{4}\.\d\d?\.|\d\d?([-.])\d\d?\1\d{4}|\d{8}[- ]\d{4}|\d{10}"
_TIMES: Final = re.compile(rf"""(?!{_DATE})\W*+\d[\d\s.,:;'"()\[\]>\u2013eEms+-]*""")
"""Matches positions in a video, such as `0:01.5` or `[30, 90]`, but not dates or Unix times."""
_TIME: Final = re.compile(r"\d+(?::\d+){0,2}(?:\.\d+)?(?:[eE][-+]?\d+)?")
_START: Final = re.compile("start|begin")


@dataclass(frozen=True)
class TimeColumns:
    """A start and an end column, or one column whose cells hold both times."""

    names: tuple[str, ...]

    def parse(self, cells: Sequence[Any]) -> list[TimeRange]:
        """Return the ranges in a row's cells. Times that cannot be read give an empty range."""
        texts = [format_path(cell) for cell in cells]
        if not any(texts):
            return []
        if len(texts) == 2:  # an empty cell leaves that side open
            found = [_TIME.fullmatch(text.replace(",", ".").rstrip(" ms")) for text in texts]
            times = [
                _parse_time(match[0]) if match else default
                for text, match, default in zip(texts, found, (0, math.inf), strict=True)
                if match or not text
            ]
        else:
            times = [*map(_parse_time, _TIME.findall(texts[0]))]
        if not times or len(times) % 2:
            return [TimeRange(0, 0)]
        name = self.names[0]
        scale = 1000 if re.search(r"(?<![a-z])ms(ec)?(?![a-z])|ms$|milli", name) else 1
        in_frames = "frame" in name or name == "cut"  # as in Open-Sora-Plan
        return [
            TimeRange(start / scale, end / scale, in_frames)
            for start, end in zip(times[::2], times[1::2], strict=True)
        ]


def _parse_time(text: str) -> float:
    """Convert `SECONDS`, `MM:SS` or `HH:MM:SS` to seconds."""
    return reduce(lambda total, part: 60 * total + part, map(float, text.split(":")))


def find_time_columns(table: str, columns: Cells, path: Sequence[str]) -> TimeColumns | None:
    """Find the columns of time ranges.

    Raises AmbiguityError if a video's rows have different times that do not form ranges.
    """
    times = {
        name: texts
        for name in sorted(filter(_TIME_COLUMN.search, columns), key=lambda name: "frame" in name)
        if any(map(_TIMES.fullmatch, texts := [*map(format_path, columns[name])]))
    }
    certain = [*filter(_TIME_NAME.fullmatch, times)]
    for name in filter(_START.search, certain):
        for end in (_START.sub(word, name) for word in ("end", "stop")):
            if end in columns:
                return TimeColumns((name, end))
    for name in certain:
        texts = [text for text in times[name] if not re.match(r"\d+([-.])\d+\1", text)]  # dates
        counts = [len(_TIME.findall(text)) for text in texts if _TIMES.fullmatch(text)]
        if 2 * sum(count % 2 == 0 for count in counts) > len(counts):
            return TimeColumns((name,))
    videos = [*zip(*(map(format_path, columns[name]) for name in path), strict=True)]
    for name, texts in times.items():
        rows = {
            (v, t) for v, t in zip(videos, texts, strict=False) if any(v) and _TIMES.fullmatch(t)
        }
        if len(rows) > len({video for video, _ in rows}):
            raise AmbiguityError(
                f"{table}: The rows of a video have different times in `{name}`, but no clear "
                "start and end. Add the columns `start_time` and `end_time` in seconds, or rename "
                f"`{name}` if the captions describe the whole video."
            )
    return None
