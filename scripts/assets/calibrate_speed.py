"""Calibrate the `--speed` option of a model trained on the `sprites` dataset.

    python scripts/assets/calibrate_speed.py runs/sprites/final
    python scripts/assets/calibrate_speed.py sprites --across 8 --others 8

The script generates videos with the model's default settings at several values of the speed control
("knobs"), measures the object's speed in each, and writes `speed.json` to the model folder.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.conditioning.speed import SpeedAdverbs, SpeedCalibration
from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import SpeedError
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.inference.runner import Runner
from demo_t2v.synthetic.sprites.captions import write_caption
from demo_t2v.synthetic.sprites.classifier import classify_video
from demo_t2v.synthetic.sprites.renderer import (
    BACKGROUNDS,
    LINEAR_MOTIONS,
    OBJECTS,
    SPEEDS,
    Trajectory,
)
from demo_t2v.weights.resolve import resolve

WORDS: Final = SpeedAdverbs(SPEEDS[0], SPEEDS[-1], tuple(BACKGROUNDS))
"""Speed adverbs used in the `sprites` captions."""
NONLINEAR_MOTIONS: Final = ("grows", "shrinks", "circles", "bounces")
"""Nonlinear motions, which are used to calibrate the relative speed factors."""
SPEED_CONTROL_VALUES: Final = (-1.5, -1.0, -0.5, 0.0, 0.5, 1.0, 1.5)
"""Default speed control values to measure during calibration."""
MIN_CORRECT: Final = 0.75
"""Minimum relative number of correct videos for a speed control value to be accepted.

The number is relative to the number of correct videos at a control value of 0.
"""


def sample_cases(motions: Sequence[str], count: int, seed: int) -> list[tuple[str, str, str]]:
    """Sample (object, motion, background) triples, cycling through `motions`."""
    rng = np.random.default_rng(seed)
    return [
        (
            str(rng.choice(OBJECTS)),
            motions[index % len(motions)],
            str(rng.choice(list(BACKGROUNDS))),
        )
        for index in range(count)
    ]


def measure_speed(path: Trajectory, motion: str) -> float:
    """Measure the speed of a trajectory in frame widths per frame.

    For straight motions, the speed is the slope of a line fitted to the position. For `grows` and
    `shrinks`, the line is fitted to the size instead. For all other motions, the speed is the mean
    distance traveled between consecutive frames.
    """
    time = np.arange(len(path.x))
    if motion in LINEAR_MOTIONS:
        return float(np.hypot(*(np.polyfit(time, axis, 1)[0] for axis in (path.x, path.y))))
    if motion in ("grows", "shrinks"):
        return float(abs(np.polyfit(time, path.size, 1)[0]))
    return float(np.hypot(np.diff(path.x), np.diff(path.y)).mean())


def calibrate_speed(
    runner: Runner,
    num_across: int = 4,
    num_others: int = 4,
    knobs: Sequence[float] = SPEED_CONTROL_VALUES,
    on_knob: Callable[[float, NDArray[np.float64]], None] | None = None,
) -> SpeedCalibration:
    """Calibrate the speed control of a `sprites` model by measuring the speed of generated videos.

    For each control value in `knobs`, the model generates `num_across` videos with linear motion
    and `num_others` videos with nonlinear motion. A video counts as correct if it shows the
    requested object and background.

    The calibrated speed for a control value is the median speed of the correct videos with linear
    motion. The speed factor is computed from the videos with nonlinear motion: each video's speed
    is divided by the speed of the same test case at a control value of 0, and the median of these
    ratios is used.

    Control values are tried outward from 0 in both directions. They are accepted as long as the
    speeds stay monotonic and enough videos are correct (see `MIN_CORRECT`).

    `on_knob` is called with each control value and the measured speeds, which are NaN for incorrect
    videos. Raises SpeedError if fewer than two control values are accepted.
    """
    cases = sample_cases(LINEAR_MOTIONS[::2], num_across, 0) + sample_cases(
        NONLINEAR_MOTIONS, num_others, 1
    )

    def measure(knob: float) -> NDArray[np.float64]:
        rows = []
        for index, (object_name, motion, background) in enumerate(cases):
            prompt = write_caption(object_name, motion, "", background)
            rows.append((str(index), prompt, str(WORDS.apply_speed(prompt, knob))))
        # Use the same seeds for every control value.
        videos = runner.generate_videos(make_jobs(rows, 1, runner.config.seed))
        speeds = np.full(len(cases), np.nan)
        for index, video in enumerate(videos):
            seen, (object_name, motion, background) = classify_video(video.frames), cases[index]
            if (seen.thing, seen.background) == (object_name, background):
                speeds[index] = measure_speed(seen.track, motion)
        if on_knob:
            on_knob(knob, speeds)
        return speeds

    baseline = measure(0.0)
    min_correct = MIN_CORRECT * np.isfinite(baseline).sum()

    def summarize(speeds: NDArray[np.float64]) -> tuple[float, float]:
        """Return the speed of linear motions and the relative speed of nonlinear motions."""
        return _compute_finite_median(speeds[:num_across]), _compute_finite_median(
            (speeds / baseline)[num_across:]
        )

    curves = {0.0: summarize(baseline)}
    for sign in (-1, 1):
        inner = curves[0.0]
        for knob in sorted({knob for knob in knobs if sign * knob > 0}, key=abs):
            speeds = measure(knob)
            outer = summarize(speeds)
            is_monotonic = all(
                sign * value > sign * previous for value, previous in zip(outer, inner, strict=True)
            )
            if not is_monotonic or np.isfinite(speeds).sum() < min_correct:
                break
            curves[knob] = inner = outer
    try:
        used = sorted(curves)
        linear_speeds, factors = zip(*(curves[knob] for knob in used), strict=True)
        return SpeedCalibration(WORDS, tuple(used), linear_speeds, factors)
    except SpeedError as error:
        raise SpeedError(f"Cannot calibrate the speed of this model: {error}") from None


def _compute_finite_median(values: NDArray[np.float64]) -> float:
    """Return the median of the finite values to five decimals, or NaN if there are none."""
    finite = values[np.isfinite(values)]
    return round(float(np.median(finite)), 5) if len(finite) else float("nan")


def print_speeds(knob: float, speeds: NDArray[np.float64]) -> None:
    values = " ".join(f"{speed:.4f}" for speed in speeds)
    print(f"knob {knob:g}: {values} (frame widths per frame; nan if incorrect)", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("model", help="Built-in model name or model folder.")
    parser.add_argument("--across", type=int, default=4, help="Straight-motion videos per knob.")
    parser.add_argument("--others", type=int, default=4, help="Other videos per knob.")
    parser.add_argument("--knobs", type=float, nargs="+", default=SPEED_CONTROL_VALUES)
    parser.add_argument("--device", default="auto")
    args = parser.parse_args()
    model = resolve(args.model)
    if model.base:
        parser.error(
            f"{model.name} is a LoRA and uses its base model's calibration. Calibrate the base."
        )
    runner = load_runner(model, InferenceConfig(device=args.device))
    calibration = calibrate_speed(runner, args.across, args.others, args.knobs, print_speeds)
    calibration.write(model.folder)
    print(f"Wrote the calibration to {model.folder}")


if __name__ == "__main__":
    main()
