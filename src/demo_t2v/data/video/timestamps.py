"""Check and repair a video's timestamps, and derive its frame rate from them.

A few overlapping timestamps, as `ffmpeg -c copy` leaves at a joint, are repaired.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import accumulate, pairwise
from statistics import median_low
from typing import Final, TypeVar

from demo_t2v.core.errors import VideoError

MAX_REORDER: Final = 32
"""Maximum distance, in frames, between a frame's decode position and its presentation position.

H.264 allows a distance of up to 16 frames.
"""

_MAX_FRAMES: Final = 16
"""Longest overlap in frames. A muxer never moves a frame back by more than the codec's delay."""
_MAX_FRACTION: Final = 0.2
"""Largest fraction of a video's display times that may overlap."""
_Frame = TypeVar("_Frame")


class TimestampError(VideoError):
    """The timestamps contradict the order in which the decoder returns the frames."""


def compute_mean_fps(
    frames: int, seconds: Fraction, tick: Fraction, stated: Fraction | None = None
) -> Fraction | None:
    """Compute the mean frame rate, given the time in seconds between the first and last frame.

    Containers round timestamps to multiples of `tick` seconds, so the computed rate is inexact. If
    the `stated` rate or the nearest integer rate is consistent with the timestamps, that rate is
    returned instead. For a single-frame video, `stated` is returned.
    """
    if frames < 2 or not seconds:
        return stated
    rate = (frames - 1) / seconds
    for exact in (stated, Fraction(round(rate))):
        if exact and abs((frames - 1) / exact - seconds) <= tick / 2:
            return exact
    return rate


def correct_rate(times: Sequence[int], tick: Fraction, stated: Fraction) -> Fraction:
    """Return the rate of evenly spaced, sorted timestamps if `stated` would miscount the frames."""
    span = times[-1] - times[0]
    gaps = len(times) - 1
    if not span or abs(span * tick * stated - gaps) < 0.4:
        return stated
    interval = span / gaps
    rounding = min(1, interval / 4)
    if any(abs(time - times[0] - n * interval) > rounding for n, time in enumerate(times)):
        return stated
    return compute_mean_fps(len(times), span * tick, tick) or stated


def has_reset(times: Sequence[int], keyframes: Sequence[bool]) -> bool:
    """Return True if a keyframe has an earlier timestamp than the packet before it.

    B-frames never cause this, but concatenating files does.
    """
    return any(keyframes[n] and times[n] < times[n - 1] for n in range(1, len(times)))


def has_crowded_frames(times: Sequence[int], interval: Fraction) -> bool:
    """Return True if frames share timestamps, and reading them in order would lose no pause."""
    slots = round((max(times) - min(times)) / interval) + 1
    return len(set(times)) < len(times) and slots <= len(times)


@dataclass(frozen=True)
class Overlaps:
    """The overlapping timestamps of a video, in timestamp units."""

    longest: int
    """The longest step back in time, which is 0 if timestamps are only repeated."""
    interval: int
    """The usual time between two frames."""

    def rewind(self, tick: int) -> int:
        """Return a time such that no frame before one of that time is shown after `tick`."""
        return tick - self.longest - self.interval

    def repair(self, frames: Iterator[tuple[int, _Frame]]) -> Iterator[tuple[int, _Frame]]:
        """Delay repeated times by one frame, and keep the times from going backward."""
        previous = None
        shown = None
        for time, frame in frames:
            delayed = time + self.interval if time == previous else time
            shown = delayed if shown is None else max(shown, delayed)
            previous = time
            yield shown, frame


def sort_each_gop(times: Sequence[int], keyframes: Sequence[bool]) -> list[int]:
    """Bring the packet timestamps of a stream with B-frames into display order."""
    return [time for _, time in sorted(zip(accumulate(keyframes), times, strict=True))]


def find_few_overlaps(times: Sequence[int]) -> Overlaps | None:
    """Describe the overlaps of `times` in display order. Return None for none or too many."""
    pairs = zip(times[1:], accumulate(times, max), strict=False)
    spans = [(time, latest) for time, latest in pairs if time <= latest]
    if not spans:
        return None
    interval = median_low(later - time for time, later in pairwise(sorted(times)))
    if not interval:
        return None

    # Count display times, not frames, because a joint squeezes a cut's hidden frames into one.
    slots = sorted({round(time / interval) for time in times})
    overlapping: set[int] = set()
    for start, end in spans:
        first = bisect_left(slots, round(start / interval))
        last = bisect_right(slots, round(end / interval))
        if last - first > _MAX_FRAMES:
            return None
        overlapping.update(range(first, last))
    fills_all_gaps = slots[-1] - slots[0] + 1 == len(times)  # a stalled clock hides no frame
    count = len(spans) if fills_all_gaps else len(overlapping)
    if count > _MAX_FRACTION * len(slots):
        return None
    return Overlaps(max(end - start for start, end in spans), interval)
