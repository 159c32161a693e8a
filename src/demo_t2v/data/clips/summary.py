"""Count what becomes of a dataset's rows, for the line with which commands begin."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from demo_t2v.data.clips.video_clips import RowCheck, VideoClips

_UNIT_NAMES: Final = {"s": "seconds", "ms": "milliseconds", "us": "microseconds"}


class Status(StrEnum):
    """What training does with a row."""

    TRAINED = "trained"
    ALREADY_CUT = "already cut"
    """The row is trained on without its time range, which refers to the video's source."""
    HELD_OUT = "held out"
    MISSING = "missing"
    UNUSABLE = "unusable"


class RowCounts(NamedTuple):
    """The number of rows with each status."""

    by_status: Mapping[Status, int]
    sample_size: int | None = None
    """The number of rows whose videos were checked, if the counts are estimated from them."""
    knows_held_out: bool = True
    """If False, the rows that count as trained are only known to be usable."""


def classify_row(check: RowCheck, is_held_out: bool) -> Status:
    """Return the status of a row whose video was opened."""
    if check.is_missing:
        return Status.MISSING
    if check.problem:
        return Status.UNUSABLE
    if is_held_out:
        return Status.HELD_OUT
    return Status.ALREADY_CUT if check.is_cut else Status.TRAINED


def sample_row_counts(
    videos: VideoClips,
    held_out: Collection[str] | None,
    is_cached: Callable[[int], bool] = lambda _: False,
) -> RowCounts:
    """Count the statuses, which in a large dataset are estimated from evenly spaced rows.

    Args:
        videos: The dataset.
        held_out: The keys of the validation videos, or None if they are not chosen yet.
        is_cached: Tells whether a feature cache holds a row's video, which may then be deleted.
    """
    existence = videos.check_existence()
    missing = sum(not exists and not is_cached(row) for row, exists in existence.items())
    missing = round(len(videos) * missing / len(existence))

    # A video in the cache is known to be usable, but that does not hold for each of its ranges.
    rows = videos.select_rows_to_open()
    videos.open_rows(row for row in rows if videos.has_time_ranges or not is_cached(row))
    sample = {row: videos.checks.get(row, RowCheck()) for row in (*rows, *videos.checks)}
    found = Counter(
        classify_row(check, videos.get_key(row) in (held_out or ()))
        for row, check in sample.items()
    )
    existing = sum(existence.values())
    is_exact = len(existence) == len(videos) and len(sample) >= existing
    present = min(len(videos) - missing, len(videos) * existing / len(existence))
    scale = present / max(1, len(sample))
    unusable, cut = (round(scale * found[name]) for name in (Status.UNUSABLE, Status.ALREADY_CUT))

    held_rows = (row for key in held_out or () for row in videos.find_rows(key))
    held = sum(row not in sample or not sample[row].problem for row in held_rows)
    used = max(0, len(videos) - missing - unusable - held)
    cut = min(cut, used)
    counts = {Status.TRAINED: used - cut, Status.ALREADY_CUT: cut, Status.HELD_OUT: held}
    counts |= {Status.MISSING: missing, Status.UNUSABLE: unusable}
    sample_size = None if is_exact else len(sample) or len(existence)
    return RowCounts(counts, sample_size, held_out is not None)


def format_counts(counts: RowCounts) -> str:
    """Format the statuses, as in "6 trained, 12 held out". Already cut rows are trained too."""
    found = Counter(counts.by_status)
    about = "" if counts.sample_size is None else "about "
    used = found[Status.TRAINED] + found[Status.ALREADY_CUT]
    parts = [f"{about}{used:,} {Status.TRAINED if counts.knows_held_out else 'usable'}"]
    if held := found[Status.HELD_OUT]:
        parts.append(f"{held:,} {Status.HELD_OUT}")
    lost = (Status.MISSING, Status.UNUSABLE)
    parts += [f"{about}{found[status]:,} {status}" for status in lost if found[status]]
    note = f" (from a sample of {counts.sample_size:,})" if about else ""
    return ", ".join(parts) + note


def format_summary(videos: VideoClips, counts: RowCounts) -> str:
    """Format a line such as "18 rows of 3 videos: 6 trained, 12 held out; times from ..."."""
    has_images = any(check.file and not check.file.rate for check in videos.checks.values())
    files = _count(videos.count_files(), "file" if has_images else "video")
    rows = _count(len(videos), "time range" if _has_range_lists(videos) else "row")
    parts = [f"{rows} of {files}: {format_counts(counts)}"]
    if videos.time_columns:
        parts.append(f"times from {_describe_time_columns(videos)}")
    if cut := counts.by_status.get(Status.ALREADY_CUT):
        about = "" if counts.sample_size is None else "about "
        reason = "its video is" if cut == 1 else "their videos are"
        parts.append(f"{about}{_count(cut, 'range')} dropped, as {reason} already cut")
    return "; ".join(parts)


def _describe_time_columns(videos: VideoClips) -> str:
    """Name the columns and units that were read, which may differ between rows."""
    readings = []
    for columns in videos.time_columns:
        names = (" plus " if columns.has_length else " and ").join(f"`{n}`" for n in columns.names)
        readings.append(f"{names}, in {_UNIT_NAMES.get(columns.unit, columns.unit)}")
    return ", or from ".join(readings)


def _has_range_lists(videos: VideoClips) -> bool:
    """Return True if a row of the table has given several rows of the dataset."""
    return videos.has_time_ranges and any(
        (number := videos.get_table_row(row)) is not None
        and number == videos.get_table_row(row - 1)
        and videos.get_key(row) == videos.get_key(row - 1)
        for row in range(1, len(videos))
    )


def _count(count: int, noun: str) -> str:
    return f"{count:,} {noun}" + ("" if count == 1 else "s")
