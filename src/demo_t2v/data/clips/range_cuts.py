"""The cuts that shards store for rows with a time range."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict
from fractions import Fraction
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import ClipError, NewerFormatError, VideoError
from demo_t2v.data.clips.buckets import VideoMetadata
from demo_t2v.data.clips.cut_videos import FormerTimeRange
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.cutting import Cut, cut_video
from demo_t2v.data.video.frame_grids import CutOrigin, VideoTiming
from demo_t2v.data.video.sampling import TimeRange

_ORIGIN_VERSION: Final = 1


class RangeCuts:
    """Cuts all ranges of a video when the first is requested, and keeps the others in `folder`.

    Shards are written in random order. Opening a long video again for each of its ranges would
    take quadratic time, and the cuts of all videos would not fit in memory.
    """

    def __init__(self, clips: VideoClips, folder: Path) -> None:
        self._clips, self._folder = clips, folder
        self._waiting: dict[int, CutOrigin | None] = {}
        self._metadata: dict[str, VideoMetadata | None] = {}

    def resolve_range(self, row: int, key: str, file: Path) -> TimeRange | None:
        """Return the range to store for a row, or None if it has none or its video is already cut.

        A stored range always applies, because a shard's reader does not see the other rows. Raises
        VideoError if the range is empty or outside the video, as training would.
        """
        if not (time_range := self._clips.get_time_range(row)):
            return None
        if key not in self._metadata:
            self._metadata[key] = None
            with suppress(VideoError, OSError):  # as for rows without a range, it is not reported
                self._metadata[key] = self._clips.buckets.read_metadata(file)
        found = self._metadata[key] if time_range.is_uncut else self._metadata.pop(key)
        if found and found.rate:
            if time_range.is_already_cut(found.frames, found.rate):
                return None
            time_range.locate(found.frames, found.rate)
        return time_range._replace(is_uncut=True)

    def pop(self, row: int, key: str, file: Path) -> Cut | None:
        """Return a row's cut, or None if the row needs its whole video."""
        if not self._clips.get_time_range(row):
            return None
        if row not in self._waiting:
            self._cut_ranges(key, file)
        if (origin := self._waiting.pop(row)) is None:
            return None
        stored = self._folder / str(row)
        content = stored.read_bytes()
        stored.unlink()
        return Cut(content, origin)

    def _cut_ranges(self, key: str, file: Path) -> None:
        rows = self._clips.find_rows(key)
        ranges = {row: found for row in rows if (found := self._clips.get_time_range(row))}
        self._waiting |= dict.fromkeys(ranges)
        for row, cut in cut_video(file, ranges):
            (self._folder / str(row)).write_bytes(cut.content)
            self._waiting[row] = cut.origin


def parse_range(text: str) -> TimeRange:
    """Read a sample's range. Before 0.33, shards left open whether the video is already cut."""
    return FormerTimeRange(*json.loads(text))


def format_origin(origin: CutOrigin) -> str:
    """Return a cut's origin as JSON, with exact fractions such as "30000/1001"."""
    fields = {"version": _ORIGIN_VERSION, "offset": origin.offset, **asdict(origin.timing)}
    return json.dumps(fields, default=str)


def parse_origin(text: str, where: str) -> CutOrigin:
    """Read the result of `format_origin`. Raises UserError if it is invalid or newer."""
    try:
        fields = json.loads(text)
        if (version := fields["version"]) <= _ORIGIN_VERSION:
            offset, seconds, *rates = (
                Fraction(fields[name])
                for name in ("offset", "seconds", "rate", "mean_rate", "peak_rate")
            )
            return CutOrigin(offset, VideoTiming(seconds, int(fields["frames"]), *rates))
    except (ValueError, LookupError, TypeError, ZeroDivisionError):
        raise ClipError(
            "The sample's JSON has an invalid `cut_origin`. Pack the videos again with "
            "`demo-t2v data shards`."
        ) from None
    raise NewerFormatError(where, version, _ORIGIN_VERSION)
