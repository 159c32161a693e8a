"""Check a video's timestamps, and derive its frame rate from them."""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction
from typing import Final

from demo_t2v.core.errors import VideoError

MAX_REORDER: Final = 32
"""Maximum distance, in frames, between a frame's decode position and its presentation position.

H.264 allows a distance of up to 16 frames.
"""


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
