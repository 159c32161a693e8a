"""Find the seconds and frame numbers of a video that clips can come from."""

from __future__ import annotations

import math
from bisect import bisect_right
from contextlib import closing, suppress
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from demo_t2v.core.errors import VideoError
from demo_t2v.data.video.containers import convert_ffmpeg_errors
from demo_t2v.data.video.decoding import VideoReader
from demo_t2v.data.video.frame_grids import VideoTiming, get_frame_time, make_grid
from demo_t2v.data.video.reading import open_reader
from demo_t2v.data.video.sampling import ClipSamplingConfig, TimeRange

_MAX_INDEXED_BYTES: Final = 64 << 20
"""Larger files are not read in full if their header shows a constant frame rate."""


class FrameSpan(NamedTuple):
    """A part of a video. Frames are numbered from 0, and the last one belongs to the part."""

    start_seconds: float
    end_seconds: float
    first_frame: int | None = None
    last_frame: int | None = None


def locate_on_grid(total: int, rate: Fraction, sampling: ClipSamplingConfig) -> FrameSpan:
    """Return the part of `total` evenly spaced frames at `rate` fps that `sampling` reads."""
    start, total, rate = sampling.locate_grid(total, rate)
    first = round(start * rate)
    return FrameSpan(float(start), float(start + total / rate), first, first + total - 1)


def _has_constant_rate_header(file: Path) -> bool:
    """Return True if a large video's frame count, duration and rates all agree in its header."""
    if file.stat().st_size <= _MAX_INDEXED_BYTES:
        return False
    with convert_ffmpeg_errors(), closing(open_reader(file)) as video:
        if not isinstance(video, VideoReader) or not video.rate:
            return False
        total, _ = make_grid((video.last - video.first) * video.time_base, video.rate)
        stream = video.stream
        return stream.frames == total and stream.base_rate == stream.average_rate


@dataclass(frozen=True)
class FrameIndex:
    """The timestamps of a video's frames.

    Clips are sampled from evenly spaced times (see `frame_grids`). With a variable frame rate, only
    the timestamps tell which frames are shown at those times.
    """

    timing: VideoTiming
    ticks: list[int]
    """The sorted timestamps, or [] if some are unknown."""
    first: int
    time_base: Fraction

    @classmethod
    def read(cls, source: Path | BinaryIO) -> Self:
        """Read a whole video without decoding it. Raises VideoError or OSError on failure."""
        with convert_ffmpeg_errors(), closing(open_reader(source)) as video:
            times = video.list_timestamps()
        seconds = (video.last - video.first) * video.time_base
        timing = VideoTiming.measure(times, video.time_base, seconds, video.rate)
        ticks = sorted(time for time in times if time is not None)
        return cls(timing, ticks if len(ticks) == len(times) else [], video.first, video.time_base)

    @classmethod
    def read_if_needed(cls, file: Path) -> Self | None:
        """Return None for a folder of frames, or a large video that has a constant frame rate."""
        return None if file.is_dir() or _has_constant_rate_header(file) else cls.read(file)

    def locate(self, sampling: ClipSamplingConfig) -> FrameSpan:
        """Return the part that `sampling` reads. Raises VideoError if its range is empty."""
        grid = self.timing.choose_grid(sampling)
        span = locate_on_grid(*grid, sampling)
        if not self.ticks:
            return span
        start, total, rate = sampling.locate_grid(*grid)
        first, last = (self._find_frame(start + get_frame_time(n, rate)) for n in (0, total - 1))
        return span._replace(first_frame=first, last_frame=last)

    def place_range(self, time_range: TimeRange) -> TimeRange:
        """Make a range in frames refer to the file's own frames, and not to evenly spaced times.

        The range is returned unchanged if both agree, as they do at a constant frame rate.
        """
        if self._has_constant_rate:
            return time_range
        total, rate = len(self.ticks), self.timing.mean_rate
        counted = time_range._replace(counted_grid=(total, rate))
        if counted.is_already_cut(total, rate):
            return counted
        try:
            frames = counted.locate(total, rate)
        except VideoError:  # reported when the range is used
            return counted
        if len(frames) == total:
            return TimeRange(0, math.inf, is_uncut=True)
        if all(self._fits_grid(time_range, frames, grid) for grid in self.timing.list_grids()):
            return time_range
        start, end = (round(self._get_start_time(n), 9) for n in (frames.start, frames.stop))
        if start == end:  # the frames share a timestamp
            return time_range
        return TimeRange(start, end, is_uncut=True, num_frames=len(frames))

    @cached_property
    def _seconds(self) -> NDArray[np.float64]:
        return (np.array(self.ticks, np.float64) - self.first) * float(self.time_base)

    @cached_property
    def _has_constant_rate(self) -> bool:
        """True if the timestamps are evenly spaced except for rounding, or are unknown."""
        if len(self.ticks) < 2 or not self.timing.seconds:
            return True
        even = np.linspace(self.ticks[0], self.ticks[-1], len(self.ticks))
        rounding = min(1, (even[1] - even[0]) / 4)
        return bool(np.abs(even - self.ticks).max() <= rounding)

    def _fits_grid(self, time_range: TimeRange, frames: range, grid: tuple[int, Fraction]) -> bool:
        """Return True if a range selects exactly the file's `frames` on a grid."""
        with suppress(VideoError):
            if time_range.locate(*grid) == frames:
                numbers = np.arange(frames.start, frames.stop)
                shown = np.searchsorted(self._seconds, (numbers + 0.5) / float(grid[1]), "right")
                return np.array_equal(shown - 1, numbers)
        return False

    def _get_start_time(self, frame: int) -> float:
        """Return the time of a frame in seconds, or the video's end if it follows the last one."""
        if frame < len(self.ticks):
            return float(self._seconds[frame])
        return float(2 * self._seconds[-1] - self._seconds[-2])

    def _find_frame(self, seconds: Fraction) -> int:
        """Return the number of the frame that is shown at a time."""
        return max(0, bisect_right(self.ticks, self.first + int(seconds / self.time_base)) - 1)
