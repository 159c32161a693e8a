"""Refuse a table that gives no time ranges, but has a column that seems to hold times."""

from __future__ import annotations

import math
import random
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from fractions import Fraction
from itertools import islice, repeat
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.errors import VideoError
from demo_t2v.data.pairing.columns import Cells, format_path
from demo_t2v.data.pairing.pairs import AmbiguityError
from demo_t2v.data.pairing.time_ranges import (
    IGNORED_PREFIX,
    NO_TIME,
    TIME_NAME,
    TimeColumns,
    get_unit,
    list_videos_of_rows,
    parse_pairs,
    suggest_ignoring,
)
from demo_t2v.data.video.sampling import ClipSamplingConfig, TimeRange

_START_WORD: Final = re.compile(r"(start|begin)(_?(idx|index))?|onset|(?<!zone_)(?<!zone)offset")
_END_WORDS: Final = {"from": "to", "in": "out", "0": "1", "1": "2"}
_FIRST_OF_TWO: Final = re.compile(r"(t_?|time_?|frame_?|)(from|in|0|1)(_?(?:time|frame|sec|ms))?")
"""Matches a start such as `from` or `t0`, which counts only with its partner from `_END_WORDS`."""
_RANGE_NAME: Final = re.compile(
    r"((relevant|time|frame|clip|video)_?)?(window|moment|interval|segment|time)s?"
    r"(_(s|secs?|seconds|ms|frames))?"
)
"""Matches the name of a column whose pairs are checked even if each video has only one row."""
_NOT_A_RANGE: Final = re.compile(
    r"(^|_)(ids?|hw|wh|dims?|ratio)$|size|resolution|shape|dimension|width|height|aspect"
)
"""Matches the name of a column whose pairs are frame sizes, or IDs such as `3-12`."""
_MIN_FRACTION: Final = 0.9
"""Fraction of a column's cells that must look like times. Real tables have a few faulty rows."""
_MAX_CELL_LENGTH: Final = 1000
"""Longer cells are skipped, because parsing embeddings or keypoints would take many seconds."""
_OPENED_VIDEOS: Final = 20
_NEAR_ZERO_SECONDS: Final = 0.1
"""An earlier start counts as 0, because ffprobe reports such starts for many whole files."""
_END_TOLERANCE_SECONDS: Final = 1
"""Annotations may end this long after their videos, because they are often rounded."""
_FOLDER_RATE: Final = Fraction(30)
"""The frame rate that is assumed for a folder of frames."""
_RANGE_NAMES: Final = {
    "s": "`start_time` and either `end_time` or `duration`, in seconds",
    "ms": "`start_ms` and either `end_ms` or `duration_ms`",
    "frames": "`start_frame` and either `end_frame` or `duration_frames`",
}


def check_no_unread_times(
    table: str, columns: Cells, path: Sequence[str], find_file: Callable[[int], Path] | None
) -> None:
    """Raise AmbiguityError for a column of ranges, or of starts that lie inside their videos.

    `find_file` returns the video of a row. Without it, only the rows of one video are compared.
    """
    videos = list_videos_of_rows(columns, path)
    for name, cells in columns.items():
        if name in path or name.startswith(IGNORED_PREFIX):
            continue
        if not _NOT_A_RANGE.search(name) and _holds_ranges(name, cells, videos, find_file):
            raise AmbiguityError(
                f"{table}: The pairs of numbers in `{name}` may be time ranges. To train on these "
                f"ranges, rename `{name}` to `timestamp` for seconds, `timestamp_ms` for "
                f"milliseconds or `cut` for frames. {suggest_ignoring(name)}"
            )
        if find_file and (end := _find_end_column(name, columns)):
            unit = get_unit(name)
            rows = zip(cells, columns[end], strict=False)
            if _are_inside_videos([*_parse_ranges(rows, unit)], find_file):
                raise AmbiguityError(
                    f"{table}: `{name}` and `{end}` may be time ranges. To train on these ranges, "
                    f"name the columns {_RANGE_NAMES[unit]}. {suggest_ignoring(name)}"
                )
        is_start = _START_WORD.search(name) and TIME_NAME.fullmatch(_START_WORD.sub("start", name))
        if is_start and find_file:
            unit = "frames" if re.search("idx|index", name) else get_unit(name)
            rows = zip(cells, repeat(None))
            if _are_inside_videos([*_parse_ranges(rows, unit)], find_file):
                raise AmbiguityError(
                    f"{table}: `{name}` holds starts that lie inside their videos, but the table "
                    f"has no matching end. To train on time ranges, name the columns "
                    f"{_RANGE_NAMES[unit]}. {suggest_ignoring(name)}"
                )


def _holds_ranges(
    name: str,
    cells: Sequence[Any],
    videos: Sequence[tuple[str, ...]],
    find_file: Callable[[int], Path] | None,
) -> bool:
    """Return True for pairs that differ within a video, or for named ranges inside their videos."""
    is_named = _RANGE_NAME.fullmatch(name) is not None
    if not is_named and len({*videos}) == len(videos):
        return False
    rows = _parse_increasing_pairs(cells, videos)
    distinct = {(videos[row], pairs) for row, pairs in rows.items()}
    if len(distinct) > len({video for video, _ in distinct}):
        return True
    if not is_named or find_file is None:
        return False
    first_pairs = [
        (rows[row][0].start, rows[row][0].end) if row in rows else (None, None)
        for row in range(len(cells))
    ]
    return _are_inside_videos([*_parse_ranges(first_pairs, get_unit(name))], find_file)


def _find_end_column(name: str, columns: Cells) -> str | None:
    """Return the partner of a column such as `from` or `t0`, if the table has one."""
    match = _FIRST_OF_TWO.fullmatch(name)
    if match is None or name.isdigit():
        return None
    end = match[1] + _END_WORDS[match[2]] + (match[3] or "")
    return end if end in columns else None


def _parse_increasing_pairs(
    cells: Sequence[Any], videos: Sequence[tuple[str, ...]]
) -> dict[int, tuple[TimeRange, ...]]:
    """Return the pairs of each row, or nothing unless most cells hold increasing pairs."""
    filled = {
        row: text
        for row, (video, text) in enumerate(zip(videos, map(format_path, cells), strict=False))
        if any(video) and text.lower() not in NO_TIME and len(text) <= _MAX_CELL_LENGTH
    }
    rows = {row: tuple(pairs) for row, text in filled.items() if (pairs := parse_pairs(text))}
    ordered = {row: pairs for row, pairs in rows.items() if all(p.start <= p.end for p in pairs)}
    is_increasing = (
        2 * len(rows) > len(filled)  # some lists of labels have two items too
        and len(ordered) >= _MIN_FRACTION * len(rows)
        and any(pair.start < pair.end for pairs in ordered.values() for pair in pairs)
    )
    return ordered if is_increasing else {}


def _parse_ranges(rows: Iterable[Sequence[Any]], unit: str) -> Iterator[tuple[int, TimeRange]]:
    """Yield the range of each row of a start and an end, if it starts after its video does."""
    times = TimeColumns((f"start_{unit}", f"end_{unit}"))
    first = 1 if unit == "frames" else _NEAR_ZERO_SECONDS  # frames may be counted from 1
    for row, cells in enumerate(rows):
        for found in times.parse(cells):
            if found.start > first:
                yield row, found


def _are_inside_videos(
    ranges: Sequence[tuple[int, TimeRange]], find_file: Callable[[int], Path]
) -> bool:
    """Return True if nearly all ranges lie inside their videos. An end may be open.

    The starts of clips that are already cut refer to their sources, so many lie after their ends.
    """

    def iter_results() -> Iterator[bool]:
        for row, found in random.Random(0).sample(ranges, len(ranges)):  # may be sorted by start
            with suppress(VideoError, OSError):  # training reports unusable videos
                frames, rate = _measure_video(find_file(row))
                scale = 1 if found.in_frames else rate
                latest_end = frames + _END_TOLERANCE_SECONDS * rate
                has_valid_end = math.isinf(found.end) or found.end * scale <= latest_end
                yield found.start < found.end and found.start * scale < frames and has_valid_end

    results = [*islice(iter_results(), _OPENED_VIDEOS)]
    return bool(results) and sum(results) >= _MIN_FRACTION * len(results)


def _measure_video(file: Path) -> tuple[int, Fraction]:
    """Return the frame count and rate of a video or a folder of frames."""
    from demo_t2v.data.video.reading import probe_video_length  # loads PyAV

    if file.is_dir():
        return len([*file.iterdir()]), _FOLDER_RATE
    return probe_video_length(file, ClipSamplingConfig())
