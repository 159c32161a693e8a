"""Select the frames of a video that make up a clip."""

from __future__ import annotations

import math
from dataclasses import dataclass
from fractions import Fraction
from typing import TYPE_CHECKING, Final, NamedTuple

from demo_t2v.core.errors import VideoError

if TYPE_CHECKING:
    import numpy as np

_RATE_TOLERANCE: Final = 0.01
"""Relative tolerance for comparing frame rates, needed because containers round timestamps."""
_STRIDE_TOLERANCE: Final = Fraction(2, 1000)
"""Relative distance within which a stride is rounded to an integer. NTSC rates are 0.1% off."""

RANGE_TOLERANCE: Final = 0.5
"""Seconds by which a video's length may differ from a time that is meant to equal it."""
_CUT_TOLERANCE: Final = 0.25
"""Fraction of a detected range's length by which a clip that was cut to the range may differ."""
_MAX_RATE_DENOMINATOR: Final = 100_000
"""Turns a rate that was computed from rounded times, such as 29.99999999, into an exact one."""


class PartGrid(NamedTuple):
    """The `total` evenly spaced frames at `rate` fps that begin `start` seconds into a video."""

    start: Fraction
    total: int
    rate: Fraction


class TimeRange(NamedTuple):
    """The part of a video that a caption describes."""

    start: float
    end: float
    in_frames: bool = False
    """Whether `start` and `end` count frames instead of seconds."""
    is_uncut: bool = False
    """Whether the video has other ranges too. Otherwise, it may already be cut to this one."""
    is_declared: bool = False
    """Whether `time_columns` gave the range. A cut video must then be as long as the range."""
    is_among_cut_videos: bool = False
    """Whether most videos of the table are as long as their ranges."""
    num_frames: int = 0
    """If positive, the seconds stand for this many frames of a video with a variable frame rate."""
    counted_grid: tuple[int, Fraction] | None = None
    """The frame count and mean rate of a video with a variable frame rate, whose estimated count
    cannot tell whether a range in frames is already cut or outside the video."""

    @property
    def stored(self) -> tuple[float, ...]:
        """The fields that caches and shards record, with `is_declared` only if it has an effect."""
        if self.num_frames:
            return self[:7]
        return self[:5] if self.is_declared and not self.is_uncut else self[:4]

    @property
    def is_single_and_detected(self) -> bool:
        """True if the video has no other range, and the columns were found by their names."""
        return not self.is_uncut and not self.is_declared

    def convert_to_frames(self, rate: Fraction) -> tuple[float, float]:
        """Return the start and the end as frame positions in a video at `rate` fps."""
        scale = 1 if self.in_frames else float(rate)
        return self.start * scale, self.end * scale

    def matches_length(self, total: int, rate: Fraction) -> bool:
        """Return True if a video with only this range is as long as the range."""
        start, end = self.convert_to_frames(rate)
        if self.is_uncut or not start < end < math.inf:
            return False
        tolerance = RANGE_TOLERANCE * rate
        if not self.is_declared and self._ends_past(total, rate):
            tolerance = max(tolerance, _CUT_TOLERANCE * (end - start))
        return abs(total - (end - start)) <= tolerance

    def _ends_past(self, total: int, rate: Fraction) -> bool:
        """Return True if the range ends after the video, by more than rounding explains."""
        start, end = self.convert_to_frames(rate)
        last = start if end == math.inf else end
        return start < end and last > total + RANGE_TOLERANCE * rate

    def is_already_cut(self, total: int, rate: Fraction) -> bool:
        """Return True if a video of `total` frames at `rate` fps was cut to this range before.

        Such a video is used whole. The result is False if the range is simply the whole video.
        """
        total, rate = self.counted_grid or (total, rate)
        start, end = self.convert_to_frames(rate)
        if start == 0 and end >= total:
            return False
        follows_majority = self.is_among_cut_videos and self.is_single_and_detected
        return self.matches_length(total, rate) or (
            follows_majority and self._ends_past(total, rate)
        )

    def locate(self, total: int, rate: Fraction) -> range:
        """Return the frames that the range covers in a video of `total` frames at `rate` fps.

        The times of a clip that is already cut refer to its source, so all frames are returned.
        Raises VideoError if the range contains no frames.
        """
        if self.is_already_cut(total, rate):
            return range(total)
        total, rate = self.counted_grid or (total, rate)
        start, end = self.convert_to_frames(rate)
        if self.num_frames:  # a frame of the grid shows what is on screen in its middle
            start, end = start - 0.5, end - 0.5
        if frames := range(*(math.ceil(min(time, total) - 1e-3) for time in (start, end))):
            return frames
        unit, length = ("frames", total) if self.in_frames else ("s", float(total / rate))
        raise VideoError(
            f"The time range from {self.start:g} to {self.end:g} {unit} is empty or outside the "
            f"video, which lasts {length:g} {unit}."
        )

    def locate_grid(self, total: int, rate: Fraction) -> PartGrid:
        """Return the frames from which clips are sampled. Raises VideoError as `locate` does."""
        if self.num_frames:
            mean_rate = Fraction(self.num_frames / (self.end - self.start))
            mean_rate = mean_rate.limit_denominator(_MAX_RATE_DENOMINATOR)
            return PartGrid(Fraction(self.start), self.num_frames, mean_rate)
        frames = self.locate(total, rate)
        return PartGrid(frames.start / rate, len(frames), rate)


class ClipShape(NamedTuple):
    """The frame count, height and width of a clip."""

    frames: int
    height: int
    width: int


@dataclass(frozen=True)
class ClipSamplingConfig:
    """Settings for sampling a clip from a video.

    Args:
        frames: Number of frames per clip.
        fps: Frame rate at which frames are sampled. A video that is too short gets a higher rate.
        resolution: Height and width of square clips in pixels.
        repeat_frames: Repeat frames if the video has fewer frames than a clip.
        size: Optional (height, width) that overrides `resolution`.
        piece: Index of the segment to sample from a long video (see `count_segments`). If None, the
            clip can start anywhere.
        time_range: The part of the video to sample from. If None, the whole video is used.

    Raises:
        VideoError: If `frames`, `fps` or `resolution` is not positive.
    """

    frames: int = 16
    fps: float = 3.0
    resolution: int = 256
    repeat_frames: bool = False
    size: tuple[int, int] | None = None
    piece: int | None = None
    time_range: TimeRange | None = None

    def __post_init__(self) -> None:
        if self.frames < 1 or self.resolution < 1 or not 0 < self.fps < math.inf:
            values = f"frames={self.frames}, fps={self.fps:g}, resolution={self.resolution}"
            raise VideoError(
                f"The frame count, frame rate and resolution must be positive, but got {values}."
            )

    def locate_grid(self, total: int, rate: Fraction) -> PartGrid:
        """Return the part of a video that `time_range` selects, or the whole video."""
        if self.time_range:
            return self.time_range.locate_grid(total, rate)
        return PartGrid(Fraction(0), total, rate)

    def select_frames(
        self, total: int, rate: Fraction, rng: np.random.Generator | None
    ) -> tuple[list[int], float]:
        """Apply `sample_indices` within `time_range`, and also return the clip's frame rate."""
        frames = self.time_range.locate(total, rate) if self.time_range else range(total)
        indices = self.sample_indices(len(frames), rate, rng)
        return [frames[index] for index in indices], self.compute_clip_fps(len(frames), rate)

    def sample_indices(
        self, total: int, rate: Fraction, rng: np.random.Generator | None
    ) -> list[int]:
        """Choose the frame indices of a clip from a video that has `total` frames at `rate` fps.

        Frames are sampled 1/fps seconds apart, and each sample time is rounded down to a frame
        index. If the video is too short for this spacing, the frames are spread over the whole
        video. If the video's frame rate is below `fps`, consecutive frames are used. The start
        frame is random, or 0 if `rng` is None. A stride within 0.2% of an integer is rounded, so
        that rates such as 29.97 fps give even gaps.

        If the video has fewer frames than the clip needs, its frames are repeated when
        `repeat_frames` is set, and VideoError is raised otherwise. Frames are never repeated in a
        video that has enough of them.
        """
        if total < (1 if self.repeat_frames else self.frames):
            noun = "frame" if total == 1 else "frames"
            part = "time range" if self.time_range else "video"
            raise VideoError(f"The {part} has {total} {noun}, but a clip needs {self.frames}.")
        step = self._compute_stride(total, rate)
        latest = int(total - 1 - (self.frames - 1) * step)
        if self.piece is not None and (pieces := self.count_segments(total, rate)) > 1:
            phase = rng.random() if rng else 0.0  # shared by all segments to keep them contiguous
            start = min(max(int((self.piece - 1 + phase) * total / (pieces - 1)), 0), latest)
        else:
            start = int(rng.integers(latest + 1)) if rng else 0
        return [start + int(number * step) for number in range(self.frames)]

    def count_segments(self, total: int, rate: Fraction) -> int:
        """Return the number of segments to split a video into.

        A video that is at most twice as long as a clip has a single segment.
        """
        length = self.frames * max(rate / Fraction(self.fps), Fraction(1))
        return math.ceil(total / length) + 1 if total > 2 * length else 1

    def compute_clip_fps(self, total: int, rate: Fraction) -> float:
        """Return the frame rate of a clip sampled from a video of `total` frames at `rate` fps.

        The result is `fps` unless the video is too short or has a lower frame rate.
        """
        step = self._compute_stride(total, rate)
        found = float(rate / step) if step else self.fps
        return self.fps if math.isclose(found, self.fps, rel_tol=_RATE_TOLERANCE) else found

    def rounds_stride(self, rate: Fraction) -> bool:
        """Return True if the stride for a video at `rate` fps is almost an integer."""
        step = max(rate / Fraction(self.fps), Fraction(1))
        return 0 < abs(step - round(step)) <= _STRIDE_TOLERANCE * round(step)

    def _compute_stride(self, total: int, rate: Fraction) -> Fraction:
        """Return the stride between sampled frames, in source frames."""
        step, gaps = max(rate / Fraction(self.fps), Fraction(1)), self.frames - 1
        if self.rounds_stride(rate):
            step = Fraction(round(step))
        return Fraction(total - 1, gaps) if gaps * step > total - 1 else step


class ConsecutiveSampling(ClipSamplingConfig):
    """Selects consecutive frames at any frame rate. Video files are read from the first frame."""

    def _compute_stride(self, total: int, rate: Fraction) -> Fraction:
        return min(super()._compute_stride(total, rate), Fraction(1))
