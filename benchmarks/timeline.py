"""Measure how often a `sprites` model shows each motion of a timeline in the correct frames.

    python benchmarks/timeline.py                    100 direction pairs, 100 pairs without spins
    python benchmarks/timeline.py --videos 8 --segments 4 --frames 64

Each video shows one object on one background, with a different motion in each of several equal
segments. The object and the background are classified as in `demo-t2v evaluate synthetic`. A
segment is correct if its path fits the requested motion at any phase and no other motion fits
clearly better. As a baseline, the same motions are also requested in one prompt ("..., then ...").

Videos longer than the model's clips are generated in windows. Their flicker is the mean absolute
frame difference at window boundaries divided by the difference elsewhere, so 1 means that the
boundaries are invisible.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np
from numpy.typing import NDArray

from demo_t2v.config import InferenceConfig
from demo_t2v.diffusion.windows import split_windows
from demo_t2v.evaluation.statistics import Proportion
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.inference.runner import Runner
from demo_t2v.synthetic.sprites.captions import write_caption
from demo_t2v.synthetic.sprites.classifier import (
    MAX_DEVIATION,
    MIN_EXPLAINED,
    TOLERANCE,
    classify_video,
    estimate_scene,
)
from demo_t2v.synthetic.sprites.renderer import (
    BACKGROUNDS,
    LINEAR_MOTIONS,
    MOTIONS,
    OBJECTS,
    SPEEDS,
    sample_trajectory,
)
from demo_t2v.synthetic.sprites.tracker import find_objects
from demo_t2v.weights.resolve import resolve

Frames = NDArray[np.uint8]
"""RGB frames of shape (F, H, W, 3)."""
CYCLES = {
    "falls": (0.8, 0.55, 0.3),
    "bounces": (0.67, 0.5, 0.34),
    "swings": (1.34, 0.8, 0.5),
    "circles": (1.54, 1.0, 0.67),
    "shakes": (0.4, 0.27, 0.2),
}
"""Period of each motion at each speed, in clip lengths. For `falls`, the time until near impact."""
PHASE_STEP = 1 / 60
"""Spacing of the candidate phases, in clip lengths."""
ALIKE = 0.5
"""A motion is also accepted if its deviation exceeds the lowest one by at most this margin."""
MIN_VISIBLE = 4
"""Minimum number of frames per segment in which the object must be visible."""


@dataclass(frozen=True)
class Case:
    """The object, background and segment motions of one video."""

    thing: str
    background: str
    motions: tuple[str, ...]

    def on_timeline(self, starts: Sequence[int]) -> tuple[str, str]:
        """Return the content prompt and a timeline whose segments are full captions."""
        captions = [
            write_caption(self.thing, motion, "", self.background) for motion in self.motions
        ]
        entries = [f"{start}: {text}" for start, text in zip(starts, captions, strict=True)]
        return write_caption(self.thing, "", "", self.background), "; ".join(entries)

    def in_one_prompt(self) -> tuple[str]:
        """Return a single prompt that requests the same motions."""
        first, *others = self.motions
        then = "".join(f", then {MOTIONS[motion][0]}" for motion in others)
        return (f"{write_caption(self.thing, first, '', '').strip()}{then} {self.background}",)


def draw_cases(motions: Sequence[str], count: int, segments: int) -> list[Case]:
    """Sample cases in which adjacent segments have different motions."""
    rng = np.random.default_rng(segments)
    cases = []
    for index in range(count):
        chosen: list[str] = []
        while len(chosen) < segments:
            motion = str(rng.choice(motions))
            if not chosen or motion != chosen[-1]:
                chosen.append(motion)
        thing = OBJECTS[index % len(OBJECTS)]
        cases.append(Case(thing, str(rng.choice(list(BACKGROUNDS))), tuple(chosen)))
    return cases


@cache
def segment_paths(frames: int, clip: int) -> Mapping[str, NDArray[np.float64]]:
    """Map each motion to its paths (P, frames, 3) of x, y and size, at all speeds and phases.

    `clip` is the number of frames in a training clip.
    """
    duration = (frames - 1) / (clip - 1)
    paths: dict[str, list[NDArray[np.float64]]] = {}
    for motion in (motion for motion in MOTIONS if "spins" not in motion):
        for speed, cycle in zip(SPEEDS, CYCLES.get(motion, (PHASE_STEP,) * 3), strict=True):
            for phase in np.arange(0, cycle, PHASE_STEP):
                during, rng = (phase, phase + duration), np.random.default_rng(0)
                path = sample_trajectory(motion, speed, rng, frames, during)
                paths.setdefault(motion, []).append(np.stack([path.x, path.y, path.size], 1))
    return {motion: np.stack(group) for motion, group in paths.items()}


def recognize_motions(frames: Frames, clip: int) -> set[str]:
    """Return the motions that fit these frames. There are several if their paths are similar."""
    match, _ = find_objects(estimate_scene(frames))
    track, share = match.fitted_path
    visible = share >= MIN_EXPLAINED
    if visible.sum() < MIN_VISIBLE:
        return set()
    positions = np.stack([track.x, track.y, track.size], 1)[visible]  # (V, 3)
    deviations = {}
    for motion, paths in segment_paths(len(frames), clip).items():
        offset = (positions - paths[:, visible]) / TOLERANCE  # (P, V, 3)
        offset -= offset.mean(axis=1, keepdims=True)
        deviations[motion] = np.sqrt((offset**2).sum(axis=2).mean(axis=1)).min()
    limit = min(MAX_DEVIATION, min(deviations.values()) + ALIKE)
    return {motion for motion, deviation in deviations.items() if deviation <= limit}


def recognize_segments(frames: Frames, starts: Sequence[int], clip: int) -> list[set[str]]:
    """Return the motions that fit each segment.

    The two frames around each boundary are skipped, because the motions blend there.
    """
    ends = [*(start - 1 for start in starts[1:]), len(frames)]
    begins = [starts[0], *(start + 1 for start in starts[1:])]
    return [
        recognize_motions(frames[begin:end], clip) for begin, end in zip(begins, ends, strict=True)
    ]


def measure_flicker(frames: Frames, clip: int) -> float:
    """Compute the ratio of frame differences at window boundaries to those elsewhere."""
    differences = np.abs(np.diff(frames.astype(np.int16), axis=0)).mean(axis=(1, 2, 3))  # (F - 1,)
    windows = split_windows(len(frames), clip)
    ends = {window.start for window in windows} | {window.stop for window in windows}
    seams = np.isin(np.arange(1, len(frames)), list(ends))
    return float(differences[seams].mean() / differences[~seams].mean())


def measure(
    runner: Runner, cases: Sequence[Case], rows: Sequence[tuple[str, ...]], starts: Sequence[int]
) -> dict[str, str]:
    """Return the accuracies with 95% intervals, and the mean flicker for long videos."""
    clip = runner.pipeline.unet.config.sample_frames
    jobs = make_jobs([(str(index), *row) for index, row in enumerate(rows)], 1, 0)
    segments: list[bool] = []
    content, flickers = [], []
    for case, video in zip(cases, runner.generate_videos(jobs), strict=True):
        found = recognize_segments(video.frames, starts, clip)
        segments += [motion in seen for motion, seen in zip(case.motions, found, strict=True)]
        result = classify_video(video.frames)
        content.append((result.thing, result.background) == (case.thing, case.background))
        if len(video.frames) > clip:
            flickers.append(measure_flicker(video.frames, clip))
    complete = np.reshape(segments, (len(cases), -1)).all(axis=1)
    metrics = {
        "all segments": str(Proportion(int(complete.sum()), len(complete))),
        "single segments": str(Proportion(sum(segments), len(segments))),
        "object and background": str(Proportion(sum(content), len(content))),
    }
    return metrics | ({"flicker": f"{np.mean(flickers):.2f}"} if flickers else {})


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--model", default="sprites")
    parser.add_argument("--videos", type=int, default=100, help="Videos per row.")
    parser.add_argument("--segments", type=int, default=2)
    parser.add_argument("--frames", type=int, default=16)
    args = parser.parse_args()
    config = InferenceConfig(device="cpu", num_frames=args.frames, batch_size=8)
    runner = load_runner(resolve(args.model), config)
    starts = [round(n * args.frames / args.segments) for n in range(args.segments)]
    without_spins = [motion for motion in MOTIONS if "spins" not in motion]
    for name, motions in (("directions", LINEAR_MOTIONS), ("all but spins", without_spins)):
        cases = draw_cases(motions, args.videos, args.segments)
        for mode, rows in (
            ("timeline", [case.on_timeline(starts) for case in cases]),
            ("one prompt", [case.in_one_prompt() for case in cases]),
        ):
            metrics = measure(runner, cases, rows, starts)
            print(f"{name}, {mode}: {json.dumps(metrics)}", flush=True)


if __name__ == "__main__":
    main()
