"""Choose the evenly spaced times from which a clip's frames are selected."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from itertools import pairwise
from typing import Final, Self

import numpy as np

from demo_t2v.data.video.sampling import ClipSamplingConfig, TimeRange
from demo_t2v.data.video.timestamps import compute_mean_fps

_MAX_RATE: Final = Fraction(240)


@dataclass(frozen=True)
class VideoTiming:
    """The length and frame rates of a video.

    A grid is a frame count with a frame rate. A constant frame rate gives a single grid. Otherwise,
    the best grid depends on the clip.

    Attributes:
        seconds: Time between the first and the last frame.
        frames: Number of displayed frames.
        rate: Frame rate reported by the container, or 0 if it is unknown.
        mean_rate: Mean frame rate, or 0 if it is unknown.
        peak_rate: Frame rate of the moving parts if the video has pauses, and otherwise 0.
    """

    seconds: Fraction
    frames: int
    rate: Fraction
    mean_rate: Fraction
    peak_rate: Fraction

    @classmethod
    def measure(
        cls, times: Sequence[int | None], tick: Fraction, seconds: Fraction, rate: Fraction | None
    ) -> Self:
        """Measure a video from the timestamps of its frames, which count `tick` seconds."""
        zero = Fraction(0)
        mean = compute_mean_fps(len(times), seconds, tick, rate) or zero
        peak = _find_peak_rate(times, tick)
        return cls(seconds, len(times), rate or zero, mean, peak if peak > 1.5 * mean else zero)

    def choose_grid(self, sampling: ClipSamplingConfig) -> tuple[int, Fraction]:
        """Return the grid for a clip, as described in `get_frame_count_and_rate`."""
        if has_spare_frames(self.seconds, self.rate, sampling):
            return make_grid(self.seconds, self.rate)
        if self.peak_rate and self.mean_rate < sampling.fps:
            return make_grid(self.seconds, self.peak_rate)
        return self.frames, self.mean_rate or Fraction(sampling.fps)

    def list_grids(self) -> list[tuple[int, Fraction]]:
        """List all grids that `choose_grid` can return for a video with several frames."""
        estimated = [make_grid(self.seconds, rate) for rate in (self.rate, self.peak_rate) if rate]
        return [*estimated, (self.frames, self.mean_rate)]


def has_spare_frames(seconds: Fraction, rate: Fraction, sampling: ClipSamplingConfig) -> bool:
    """Return True if a video is longer than a clip and has at least the clip's frame rate."""
    return rate >= sampling.fps and seconds * Fraction(sampling.fps) >= sampling.frames


def make_grid(seconds: Fraction, rate: Fraction) -> tuple[int, Fraction]:
    """Return the grid at `rate` for a video whose last frame starts after `seconds`."""
    return round(seconds * rate) + 1, rate


def select_times(
    grid: tuple[int, Fraction], sampling: ClipSamplingConfig, rng: np.random.Generator | None
) -> tuple[list[Fraction], float]:
    """Return the times of a clip's frames in seconds, and the clip's frame rate."""
    start, total, rate = sampling.locate_grid(*grid)
    indices = sampling.sample_indices(total, rate, rng)
    times = [start + get_frame_time(index, rate) for index in indices]
    return times, sampling.compute_clip_fps(total, rate)


def get_frame_time(index: int, rate: Fraction) -> Fraction:
    """Return the middle of a frame in seconds, where rounding cannot select a neighboring frame."""
    return (index + Fraction(1, 2)) / rate


def _find_peak_rate(times: Sequence[int | None], time_base: Fraction) -> Fraction:
    """Return the frame rate that a quarter of the frames reach, or 0 if there are too few."""
    known = sorted({time for time in times if time is not None})
    gaps = sorted(later - time for time, later in pairwise(known))
    return min(1 / (gaps[len(gaps) // 4] * time_base), _MAX_RATE) if gaps else Fraction(0)


@dataclass(frozen=True)
class CutOrigin:
    """The position of a cut in its source video, from which the cut takes its frame grid.

    The cut's own frame rate and length would select other frames than the source does.

    Attributes:
        offset: Time of the cut's first frame in the source, in seconds.
        timing: Length and frame rates of the source.
    """

    offset: Fraction
    timing: VideoTiming

    def shift_to_cut(self, time_range: TimeRange) -> TimeRange:
        """Convert a range of the source to a range of the cut, which always applies."""
        return self._shift(time_range, -self.offset)

    def select_times(
        self, sampling: ClipSamplingConfig, rng: np.random.Generator | None
    ) -> tuple[list[Fraction], float]:
        """Return the times of a clip's frames in the cut, in seconds, and the clip's frame rate."""
        if sampling.time_range:
            sampling = replace(sampling, time_range=self._shift(sampling.time_range, self.offset))
        times, fps = select_times(self.timing.choose_grid(sampling), sampling, rng)
        return [time - self.offset for time in times], fps

    def _shift(self, time_range: TimeRange, seconds: Fraction) -> TimeRange:
        shift = round(seconds * self.timing.mean_rate) if time_range.in_frames else float(seconds)
        # Rounding restores the table's times after a shift back and forth.
        start, end = round(time_range.start + shift, 9), round(time_range.end + shift, 9)
        return time_range._replace(start=start, end=end, is_uncut=True)
