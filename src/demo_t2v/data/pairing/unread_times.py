"""Refuse a table that gives no time ranges, but has a column that seems to hold times."""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from fractions import Fraction
from itertools import islice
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

_START_WORD: Final = re.compile(
    r"(start|begin)(_?(idx|index))?|onset|(?<!zone_)(?<!zone)offset|^from(?![a-z])|_from$"
    r"|^t_?0$|(?<=^time)_?0$|(?<=^frame)_?0$|^in(_?(point|time))?$|^time_?in$"
)
_RANGE_WORD: Final = re.compile(r"(^|_)(window|moment|interval|period|span|segment|time)s?($|_)")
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
                f"{table}: The rows have different pairs of numbers in `{name}`, which may be "
                f"time ranges. To train on these ranges, rename `{name}` to `timestamp` if it "
                f"holds seconds, or to `cut` if it holds frames. {suggest_ignoring(name)}"
            )
        is_start = _START_WORD.search(name) and TIME_NAME.fullmatch(_START_WORD.sub("start", name))
        if is_start and find_file:
            unit = "frames" if re.search("idx|index", name) else get_unit(name)
            if _are_inside_videos([*_parse_starts(cells, unit)], find_file):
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
    is_named = _RANGE_WORD.search(name) is not None
    if not is_named and len({*videos}) == len(videos):
        return False
    rows = _parse_increasing_pairs(cells, videos)
    distinct = {(videos[row], pairs) for row, pairs in rows.items()}
    if len(distinct) > len({video for video, _ in distinct}):
        return True
    if not is_named or find_file is None:
        return False
    starts = [(row, pairs[0]) for row, pairs in rows.items() if pairs[0].start > _NEAR_ZERO_SECONDS]
    return _are_inside_videos(starts, find_file)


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


def _parse_starts(cells: Sequence[Any], unit: str) -> Iterator[tuple[int, TimeRange]]:
    """Yield each row that starts after its video does, with a range that has an open end."""
    times = TimeColumns((f"start_{unit}", f"end_{unit}"))
    first = 1 if unit == "frames" else _NEAR_ZERO_SECONDS  # frames may be counted from 1
    for row, cell in enumerate(cells):
        for found in times.parse([cell, None]):
            if found.start > first:
                yield row, found


def _are_inside_videos(
    starts: Sequence[tuple[int, TimeRange]], find_file: Callable[[int], Path]
) -> bool:
    """Return True if nearly all starts lie inside their videos.

    The starts of clips that are already cut refer to their sources, so many lie after their ends.
    """

    def iter_results() -> Iterator[bool]:
        for row, found in random.Random(0).sample(starts, len(starts)):  # may be sorted by start
            with suppress(VideoError, OSError):  # training reports unusable videos
                frames, rate = _measure_video(find_file(row))
                yield found.start * (1 if found.in_frames else rate) < frames

    results = [*islice(iter_results(), _OPENED_VIDEOS)]
    return bool(results) and sum(results) >= _MIN_FRACTION * len(results)


def _measure_video(file: Path) -> tuple[int, Fraction]:
    """Return the frame count and rate of a video or a folder of frames."""
    from demo_t2v.data.video.reading import probe_video_length  # loads PyAV

    if file.is_dir():
        return len([*file.iterdir()]), _FOLDER_RATE
    return probe_video_length(file, ClipSamplingConfig())
