"""Find the seconds and frame numbers of a video that clips can come from."""

from __future__ import annotations

from bisect import bisect_right
from contextlib import closing
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from typing import BinaryIO, NamedTuple, Self

from demo_t2v.data.video.containers import convert_ffmpeg_errors
from demo_t2v.data.video.frame_grids import VideoTiming, get_frame_time
from demo_t2v.data.video.reading import open_reader
from demo_t2v.data.video.sampling import ClipSamplingConfig


class FrameSpan(NamedTuple):
    """A part of a video. Frames are numbered from 0, and the last one belongs to the part."""

    start_seconds: float
    end_seconds: float
    first_frame: int | None = None
    last_frame: int | None = None


def locate_on_grid(total: int, rate: Fraction, sampling: ClipSamplingConfig) -> FrameSpan:
    """Return the part of `total` evenly spaced frames at `rate` fps that `sampling` reads."""
    time_range = sampling.time_range
    frames = time_range.locate(total, rate) if time_range else range(total)
    return FrameSpan(float(frames.start / rate), float(frames.stop / rate), frames[0], frames[-1])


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

    def locate(self, sampling: ClipSamplingConfig) -> FrameSpan:
        """Return the part that `sampling` reads. Raises VideoError if its range is empty."""
        total, rate = self.timing.choose_grid(sampling)
        span = locate_on_grid(total, rate, sampling)
        if not self.ticks:
            return span
        first, last = (self._find_frame(get_frame_time(index or 0, rate)) for index in span[2:])
        return span._replace(first_frame=first, last_frame=last)

    def _find_frame(self, seconds: Fraction) -> int:
        """Return the number of the frame that is shown at a time."""
        return max(0, bisect_right(self.ticks, self.first + int(seconds / self.time_base)) - 1)
