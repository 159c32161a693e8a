"""How often a timeline of the world `toys` shows both of its actions, each in its own frames.

    python benchmarks/toy_timelines.py --model toys

Each video has one figure in one scene, and two actions of eight frames. A video is right if figure
and scene are, and both actions with their directions, as `demo-t2v evaluate sprites --world toys`
recognizes them. For comparison one prompt asks for the same ("..., then ...").
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass, replace

import numpy as np

from demo_t2v.config import InferenceConfig
from demo_t2v.evaluation.statistics import Proportion
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.runner import Runner
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.synthetic.toys.captions import Writer
from demo_t2v.synthetic.toys.classifier import ToyClassification, classify_toys
from demo_t2v.synthetic.toys.renderer import FIGURES, Act
from demo_t2v.synthetic.toys.sampling import FIRST, LAST, draw_direction, draw_scene

CHANGE = 8
"""The first frame of the second action."""


@dataclass(frozen=True)
class Case:
    """A figure in a scene, and what it does."""

    figure: str
    scene: str
    acts: tuple[Act, Act]

    def is_right(self, seen: ToyClassification) -> bool:
        """Whether a video shows all of it."""
        return (seen.figure, seen.scene) == (self.figure, self.scene) and all(
            wanted.action in found.alike and wanted.direction in ("", found.act.direction)
            for wanted, found in zip(self.acts, seen.acts, strict=True)
        )


def draw_cases(count: int) -> list[Case]:
    """Figures in turn, each with two different actions."""
    rng, cases, names = np.random.default_rng(0), list[Case](), list(FIGURES)
    for number in range(count):
        figure = names[number % len(names)]
        actions = FIGURES[figure].actions
        first = str(rng.choice([action for action in actions if action not in LAST]))
        others = [action for action in actions if action not in (first, *FIRST)]
        second = str(rng.choice(others))
        begin, end = (Act(each, draw_direction(figure, each, rng)) for each in (first, second))
        acts = begin, replace(end, start=CHANGE)
        cases.append(Case(figure, draw_scene(figure, acts, rng), acts))
    return cases


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--model", default="toys")
    parser.add_argument("--videos", type=int, default=100)
    options = parser.parse_args()
    runner = Runner.load(resolve(options.model), InferenceConfig(device="cpu", batch_size=8))
    writer, cases = Writer(), draw_cases(options.videos)
    timelines, prompts = [], []
    for number, case in enumerate(cases):
        motions = [f"{act.start}: {writer.motion(case.figure, act)}" for act in case.acts]
        content = writer.caption(case.figure, [], case.scene, night=False)
        timelines.append((str(number), content, "; ".join(motions)))
        whole = writer.caption(case.figure, case.acts, case.scene, night=False)
        prompts.append((str(number), whole))
    for name, rows in (("timeline", timelines), ("one prompt", prompts)):
        videos = runner.videos(make_jobs(rows, 1, 0))
        right = 0
        for case, row, video in zip(cases, rows, videos, strict=True):
            seen = classify_toys(video.frames, [0, CHANGE])
            if case.is_right(seen):
                right += 1
            else:
                acts = ", ".join(f"{part.act.action} {part.act.direction}" for part in seen.acts)
                print(f"  {row[1:]}: {seen.figure} {acts} {seen.scene}")
        print(f"{name}: {Proportion(right, len(cases))}", flush=True)


if __name__ == "__main__":
    main()
