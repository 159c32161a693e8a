"""How often a motion timeline shows each of its motions, in its own frames.

    python benchmarks/timeline.py                    100 pairs of directions, 100 of all but spins
    python benchmarks/timeline.py --videos 8 --segments 4 --frames 64

Each video has one thing before one background and a timeline of equal segments with different
motions. Thing and background are recognized as in the sprite score. A segment is right if the
thing's path fits its motion, from any phase on, and no other motion fits clearly better. For
comparison one prompt asks for the same motions ("..., then ...").

Videos of more frames than the model's are made in windows. Their flicker is the mean absolute
difference of neighbouring frames where a window begins or ends, divided by that of all other
pairs: 1 for windows that leave no trace.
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
from demo_t2v.evaluation.synthetic.speed import ACROSS
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.runner import Runner
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.synthetic.sprites.background import read_scene
from demo_t2v.synthetic.sprites.captions import caption
from demo_t2v.synthetic.sprites.classifier import (
    MAX_DEVIATION,
    MIN_SHARE,
    TOLERANCE,
    classify_video,
)
from demo_t2v.synthetic.sprites.renderer import BACKGROUNDS, MOTIONS, SPEEDS, THINGS, trajectory
from demo_t2v.synthetic.sprites.tracker import find_things

Frames = NDArray[np.uint8]
"""(F, H, W, 3) RGB."""
CYCLES = {
    "falls": (0.8, 0.55, 0.3),
    "bounces": (0.67, 0.5, 0.34),
    "swings": (1.34, 0.8, 0.5),
    "circles": (1.54, 1.0, 0.67),
    "shakes": (0.4, 0.27, 0.2),
}
"""Time until a motion repeats, at each speed, in clips; for a fall, until it is nearly over."""
PHASE_STEP = 1 / 60
"""Distance of the phases that are tried, in clips."""
ALIKE = 0.5
"""A motion is also recognized if its deviation is at most so much above that of the nearest."""
MIN_VISIBLE = 4
"""Frames in which the thing of a segment must be visible."""


@dataclass(frozen=True)
class Case:
    """One video: thing, background and the motions of its segments."""

    thing: str
    background: str
    motions: tuple[str, ...]

    def on_timeline(self, starts: Sequence[int]) -> tuple[str, str]:
        """Content prompt and timeline; each segment's motion prompt is a whole caption."""
        captions = [caption(self.thing, motion, "", self.background) for motion in self.motions]
        entries = [f"{start}: {text}" for start, text in zip(starts, captions, strict=True)]
        return caption(self.thing, "", "", self.background), "; ".join(entries)

    def in_one_prompt(self) -> tuple[str]:
        """The same motions in one sentence."""
        first, *others = self.motions
        then = "".join(f", then {MOTIONS[motion][0]}" for motion in others)
        return (f"{caption(self.thing, first, '', '').strip()}{then} {self.background}",)


def draw_cases(motions: Sequence[str], count: int, segments: int) -> list[Case]:
    """Cases whose neighbouring segments have different motions."""
    rng = np.random.default_rng(segments)
    cases = []
    for number in range(count):
        chosen: list[str] = []
        while len(chosen) < segments:
            motion = str(rng.choice(motions))
            if not chosen or motion != chosen[-1]:
                chosen.append(motion)
        thing = THINGS[number % len(THINGS)]
        cases.append(Case(thing, str(rng.choice(list(BACKGROUNDS))), tuple(chosen)))
    return cases


@cache
def segment_paths(frames: int, clip: int) -> Mapping[str, NDArray[np.float64]]:
    """By motion, its paths (P, F, 3) of x, y and size in `frames` frames of clips of `clip`.

    They have all speeds of the sprite world, and begin in any phase.
    """
    duration = (frames - 1) / (clip - 1)
    paths: dict[str, list[NDArray[np.float64]]] = {}
    for motion in (motion for motion in MOTIONS if "spins" not in motion):
        for speed, cycle in zip(SPEEDS, CYCLES.get(motion, (PHASE_STEP,) * 3), strict=True):
            for phase in np.arange(0, cycle, PHASE_STEP):
                during, rng = (phase, phase + duration), np.random.default_rng(0)
                path = trajectory(motion, speed, rng, frames, during)
                paths.setdefault(motion, []).append(np.stack([path.x, path.y, path.size], 1))
    return {motion: np.stack(each) for motion, each in paths.items()}


def recognize_motions(frames: Frames, clip: int) -> set[str]:
    """The motions that these frames show: several where their paths are alike."""
    match, _ = find_things(read_scene(frames))
    track, share = match.fitted_path
    visible = share >= MIN_SHARE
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
    """The motions that each segment shows.

    The two frames at a change do not count, since one motion passes into the next there.
    """
    ends = [*(start - 1 for start in starts[1:]), len(frames)]
    begins = [starts[0], *(start + 1 for start in starts[1:])]
    return [
        recognize_motions(frames[begin:end], clip) for begin, end in zip(begins, ends, strict=True)
    ]


def flicker(frames: Frames, clip: int) -> float:
    """That of the frames at which windows of `clip` frames begin or end, by that of the others."""
    differences = np.abs(np.diff(frames.astype(np.int16), axis=0)).mean(axis=(1, 2, 3))  # (F - 1,)
    windows = split_windows(len(frames), clip)
    ends = {window.start for window in windows} | {window.stop for window in windows}
    seams = np.isin(np.arange(1, len(frames)), list(ends))
    return float(differences[seams].mean() / differences[~seams].mean())


def measure(
    runner: Runner, cases: Sequence[Case], rows: Sequence[tuple[str, ...]], starts: Sequence[int]
) -> dict[str, str]:
    """Right videos with 95 % intervals, and the mean flicker of long ones."""
    clip = runner.pipeline.unet.config.sample_frames
    jobs = make_jobs([(str(number), *row) for number, row in enumerate(rows)], 1, 0)
    segments: list[bool] = []
    content, flickers = [], []
    for case, video in zip(cases, runner.videos(jobs), strict=True):
        found = recognize_segments(video.frames, starts, clip)
        segments += [motion in seen for motion, seen in zip(case.motions, found, strict=True)]
        whole = classify_video(video.frames)
        content.append((whole.thing, whole.background) == (case.thing, case.background))
        if len(video.frames) > clip:
            flickers.append(flicker(video.frames, clip))
    complete = np.reshape(segments, (len(cases), -1)).all(axis=1)
    figures = {
        "all segments": str(Proportion(int(complete.sum()), len(complete))),
        "single segments": str(Proportion(sum(segments), len(segments))),
        "thing and background": str(Proportion(sum(content), len(content))),
    }
    return figures | ({"flicker": f"{np.mean(flickers):.2f}"} if flickers else {})


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--model", default="sprites")
    parser.add_argument("--videos", type=int, default=100, help="in each row")
    parser.add_argument("--segments", type=int, default=2)
    parser.add_argument("--frames", type=int, default=16)
    options = parser.parse_args()
    config = InferenceConfig(device="cpu", num_frames=options.frames, batch_size=8)
    runner = Runner.load(resolve(options.model), config)
    starts = [round(n * options.frames / options.segments) for n in range(options.segments)]
    without_spins = [motion for motion in MOTIONS if "spins" not in motion]
    for name, motions in (("directions", ACROSS), ("all but spins", without_spins)):
        cases = draw_cases(motions, options.videos, options.segments)
        for way, rows in (
            ("timeline", [case.on_timeline(starts) for case in cases]),
            ("one prompt", [case.in_one_prompt() for case in cases]),
        ):
            figures = measure(runner, cases, rows, starts)
            print(f"{name}, {way}: {json.dumps(figures)}", flush=True)


if __name__ == "__main__":
    main()
