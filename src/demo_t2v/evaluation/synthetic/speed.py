"""Speeds of sprite videos, and the calibration of a model's dial by them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.conditioning.speed import SpeedCalibration, SpeedError, SpeedWords
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.runner import Runner
from demo_t2v.synthetic.sprites.captions import caption
from demo_t2v.synthetic.sprites.classifier import classify_video
from demo_t2v.synthetic.sprites.renderer import BACKGROUNDS, MOTIONS, SPEEDS, THINGS, Trajectory

WORDS: Final = SpeedWords(SPEEDS[0], SPEEDS[-1], tuple(BACKGROUNDS))
"""The words for speed in the captions of the sprite world."""
ACROSS: Final = tuple(MOTIONS)[:8]
"""The motions along a straight line at a constant speed."""
OTHERS: Final = ("grows", "shrinks", "circles", "bounces")
"""Motions whose speed is another one, for the calibration of factors."""
KNOBS: Final = (-1.5, -1.0, -0.5, 0.0, 0.5, 1.0, 1.5)
"""Knobs at which a calibration measures, by default."""
MIN_RIGHT: Final = 0.75
"""Right videos at a knob, as a share of those at knob 0, that a calibration needs."""


def draw_cases(motions: Sequence[str], count: int, seed: int) -> list[tuple[str, str, str]]:
    """`count` requests: a random thing, the next of the motions, and a random background."""
    rng = np.random.default_rng(seed)
    return [
        (
            str(rng.choice(THINGS)),
            motions[number % len(motions)],
            str(rng.choice(list(BACKGROUNDS))),
        )
        for number in range(count)
    ]


def path_speed(path: Trajectory, motion: str) -> float:
    """The speed of a path of F frames, in frame sides a frame.

    Across, it is the slope of the line that fits the path; for `grows` and `shrinks` that of the
    size; otherwise the mean distance between two frames.
    """
    time = np.arange(len(path.x))
    if motion in ACROSS:
        return float(np.hypot(*(np.polyfit(time, axis, 1)[0] for axis in (path.x, path.y))))
    if motion in ("grows", "shrinks"):
        return float(abs(np.polyfit(time, path.size, 1)[0]))
    return float(np.hypot(np.diff(path.x), np.diff(path.y)).mean())


def calibrate(
    runner: Runner,
    num_across: int = 4,
    num_others: int = 4,
    knobs: Sequence[float] = KNOBS,
    on_knob: Callable[[float, NDArray[np.float64]], None] | None = None,
) -> SpeedCalibration:
    """Measure a model of the sprite world: `num_across + num_others` videos at each knob.

    A speed is the median over videos with the right thing and background. A factor is the median
    of speeds relative to those of the same cases at knob 0. From 0 outwards, knobs count as long as
    speeds rise and the right videos are at least `MIN_RIGHT` of those at 0. `on_knob` gets each
    knob and the speeds of its videos, nan where another thing or background is seen. Raises
    SpeedError where fewer than two knobs count.
    """
    cases = draw_cases(ACROSS[::2], num_across, 0) + draw_cases(OTHERS, num_others, 1)

    def measure(knob: float) -> NDArray[np.float64]:
        rows = []
        for number, (thing, motion, background) in enumerate(cases):
            prompt = caption(thing, motion, "", background)
            rows.append((str(number), prompt, str(WORDS.steer(prompt, knob))))
        videos = runner.videos(make_jobs(rows, 1, runner.config.seed))  # the same seeds at any knob
        speeds = np.full(len(cases), np.nan)
        for number, video in enumerate(videos):
            seen, (thing, motion, background) = classify_video(video.frames), cases[number]
            if (seen.thing, seen.background) == (thing, background):
                speeds[number] = path_speed(seen.track, motion)
        if on_knob:
            on_knob(knob, speeds)
        return speeds

    usual = measure(0.0)
    least = MIN_RIGHT * np.isfinite(usual).sum()

    def point(speeds: NDArray[np.float64]) -> tuple[float, float]:
        """The speed across in frame sides a frame, and the factor of the others."""
        return _median(speeds[:num_across]), _median((speeds / usual)[num_across:])

    curves = {0.0: point(usual)}
    for sign in (-1, 1):
        inner = curves[0.0]
        for knob in sorted({knob for knob in knobs if sign * knob > 0}, key=abs):
            speeds = measure(knob)
            outer = point(speeds)
            rises = all(sign * own > sign * other for own, other in zip(outer, inner, strict=True))
            if not rises or np.isfinite(speeds).sum() < least:
                break
            curves[knob] = inner = outer
    try:
        used = sorted(curves)
        across, factors = zip(*(curves[knob] for knob in used), strict=True)
        return SpeedCalibration(WORDS, tuple(used), across, factors)
    except SpeedError as error:
        raise SpeedError(f"speed: the model cannot be calibrated: {error}") from None


def _median(values: NDArray[np.float64]) -> float:
    """The median of the finite values to five digits behind the point; nan of none."""
    finite = values[np.isfinite(values)]
    return round(float(np.median(finite)), 5) if len(finite) else float("nan")
