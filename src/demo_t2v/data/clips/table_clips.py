"""List the clips that a folder's table selects, for commands that sample their own frames.

Training's reader (`VideoClips`) decides what each row means. Unlike training, these commands need
no captions, and use all videos of a folder whole unless a table gives time ranges.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from demo_t2v.core.errors import ClipError, VideoError
from demo_t2v.core.messages import format_count, format_examples, inform, warn_once
from demo_t2v.core.progress import report_phase
from demo_t2v.data.clips.timed_tables import (
    NO_CAPTION,
    find_text_column,
    is_meant_for_ranges,
    list_candidate_tables,
    may_have_ranges,
)
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.folder import get_media_type
from demo_t2v.data.pairing import AmbiguityError
from demo_t2v.data.pairing.errors import SeveralTablesError
from demo_t2v.data.pairing.folder_tables import rank_table
from demo_t2v.data.pairing.time_question import TimeColumnsError
from demo_t2v.data.video.sampling import TimeRange

IMAGE_FOLDER_FPS: Final = 8.0
"""Frame rate assumed for image folders without a manifest. Matches the `generate` default."""
_MAX_TRIED_TABLES: Final = 50
"""Maximum number of tables without captions to try, because each try searches the folder."""
_WHOLE_VIDEOS: Final = "pass `--time-columns none` to use whole videos"


class VideoPart(NamedTuple):
    """The frames that a time range covers in a video of `rate` fps."""

    frames: range
    rate: Fraction

    @property
    def time_range(self) -> TimeRange:
        """The part in seconds, as a range that applies whatever the video's length."""
        start, end = (float(frame / self.rate) for frame in (self.frames.start, self.frames.stop))
        return TimeRange(start, end, is_uncut=True)

    def describe(self, video: object) -> str:
        """Name this part of a video, as in `a.mp4 from 4 to 8.5 s`."""
        start, end = (round(seconds, 3) for seconds in self.time_range[:2])
        return f"{video} from {start:.10g} to {end:.10g} s"


class TableClip(NamedTuple):
    """A video file or folder of frames, and the part of it to use. None means the whole video."""

    file: Path
    part: VideoPart | None = None


@dataclass(frozen=True)
class ClipTable:
    """The arguments of `VideoClips` that decide which clips a folder has."""

    folder: Path
    time_columns: str | None = None
    file: Path | None = None
    """The table. By default, the folder is searched for it."""
    path_column: str | None = None
    caption_column: str | None = None
    fps: float = IMAGE_FOLDER_FPS
    """The frame rate of folders of frames."""


def read_table_clips(table: ClipTable) -> dict[TableClip, set[str]]:
    """Map each clip that a table with time ranges selects to its `content` captions.

    As in training, videos without a row are left out, and so are missing videos and a few rows
    whose ranges are unusable. The result is empty if no range selects a part of a video.

    Raises:
        ClipError: If the table needs `time_columns`, is ambiguous or unreadable although it may
            have ranges, or has too many unusable ranges.
    """
    rows = _open_rows(table)
    if rows is None or not rows.has_time_ranges:
        return {}
    listed = [row for row in range(len(rows)) if _is_listed(rows, row)]
    clips: dict[TableClip, set[str]] = {}
    with rows.bad.defer_limit(), report_phase("locating the time ranges", len(listed)) as advance:
        for row, clip in _locate_clips(rows, listed):
            advance(1)
            clips.setdefault(clip, set()).add(rows.get_prompts(row)[0])
    if rows.bad.exceeds_limit():
        raise ClipError(
            f"{table.folder}: The table has {format_count(rows.bad.num_failed, 'unusable row')}: "
            f"{rows.bad.format_examples()}.",
            remedy=rows.bad.advise() or f"Fix these rows, or {_WHOLE_VIDEOS}.",
        )
    if not rows.bad.num_failed and not any(clip.part for clip in clips):
        inform(f"Using whole videos in {table.folder}, since no time range selects a part of one.")
        return {}
    _log_selection(rows, listed, [*clips])
    return clips


def _is_listed(rows: VideoClips, row: int) -> bool:
    """Return False for a row that the reader added for a video that the table lacks."""
    return rows.get_time_range(row) is not None or rows.get_table_row(row) is not None


def _locate_clips(rows: VideoClips, listed: Sequence[int]) -> Iterator[tuple[int, TableClip]]:
    """Yield the usable rows of videos with their clips, and record the others in `rows.bad`."""
    read_metadata = cache(rows.buckets.read_metadata)
    for row in (row for row in listed if not rows.is_missing(row)):
        try:
            file, part = rows.get_video(row)[1], None
            if not file.is_dir() and get_media_type(file) != "video":
                continue
            if time_range := rows.get_time_range(row):
                _, total, rate = read_metadata(file)
                frames = time_range.locate(total, rate)
                part = VideoPart(frames, rate) if len(frames) < total else None
        except (ClipError, VideoError, OSError) as error:
            rows.bad.record_failure(rows.get_clip_name(row), error)
        else:
            rows.bad.record_attempt(rows.get_clip_name(row))
            yield row, TableClip(file, part)


def _log_selection(rows: VideoClips, listed: Sequence[int], clips: Sequence[TableClip]) -> None:
    count, videos = format_count(len(clips), "clip"), len({clip.file for clip in clips})
    names = [c.part.describe(c.file.name) if c.part else c.file.name for c in clips]
    inform(
        f"The table's time ranges select {count} of {format_count(videos, 'video')} in "
        f"{rows.folder}: {format_examples(names)}"
    )
    omitted = {
        "that the table does not list": sorted({*range(len(rows))} - {*listed}),
        "that the folder lacks": [*filter(rows.is_missing, listed)],
    }
    for reason, found in omitted.items():
        keys = [*dict.fromkeys(map(rows.get_display_name, found))]
        if keys := [key for key in keys if get_media_type(rows.folder / key) != "picture"]:
            inform(f"Skipping {format_count(len(keys), 'video')} {reason}: {format_examples(keys)}")
    if rows.bad.num_failed:
        unusable = format_count(rows.bad.num_failed, "unusable row")
        warn_once(f"{rows.folder}: Skipping {unusable}: {rows.bad.format_examples()}")


def _open_rows(table: ClipTable) -> VideoClips | None:
    """Open the folder as training does, or return None if none of its tables can have ranges."""
    if table.time_columns == "none":
        return None
    is_declared = table.time_columns is not None
    if not table.folder.is_dir():
        if is_declared:
            raise ClipError(f"{table.folder} is not a folder with a table. Remove --time-columns.")
        return None
    files = [table.file] if table.file else list_candidate_tables(table.folder)
    timed = [file for file in files if may_have_ranges(file, table.time_columns)]
    if not timed and not is_declared:
        return None
    try:
        return _open_captioned_rows(table, timed) or _open_times(table, timed)
    except ClipError as error:
        if isinstance(error, SeveralTablesError):
            error.remedy = f"Keep only one of them in the folder, or {_WHOLE_VIDEOS}."
        elif not isinstance(error, TimeColumnsError) and not is_declared:
            error.remedy = f"A table may have time ranges, so fix this, or {_WHOLE_VIDEOS}."
        raise


def _open_captioned_rows(table: ClipTable, timed: Sequence[Path]) -> VideoClips | None:
    """Return the rows that training would use, or None if it would find no usable captions."""
    try:
        rows = _open(table)
    except SeveralTablesError:
        if _open_times(table, timed):
            raise
        return None
    except ClipError as error:
        if not timed or isinstance(error, TimeColumnsError):
            raise
        return None
    has_captions = any(rows.get_captions(row) != [NO_CAPTION] for row in range(len(rows)))
    return rows if has_captions or rows.has_time_ranges else None


def _open_times(table: ClipTable, files: Sequence[Path]) -> VideoClips | None:
    """Return the rows of the one file that gives these videos ranges, whatever its captions."""
    found = {}
    for file in sorted(files, key=lambda file: rank_table(file.name))[:_MAX_TRIED_TABLES]:
        column = find_text_column(file)
        try:
            if not table.time_columns and not is_meant_for_ranges(table.folder, file):
                continue
            rows = _open(replace(table, file=file, caption_column=column))
        except ClipError as error:
            if table.time_columns or isinstance(error, AmbiguityError):
                raise
            continue  # the table names none of the videos
        if rows.has_time_ranges:
            found[str(file)] = rows
        if len(found) > 1:
            raise SeveralTablesError(f"Several tables have time ranges ({', '.join(found)}).")
    return next(iter(found.values()), None)


def _open(table: ClipTable) -> VideoClips:
    return VideoClips(
        table.file or table.folder,
        table.folder,
        fps=table.fps,
        repeat_frames=True,  # the command decides how many frames a clip needs
        path_column=table.path_column,
        caption_column=table.caption_column,
        time_columns=table.time_columns,
        default_caption=NO_CAPTION,
    )
