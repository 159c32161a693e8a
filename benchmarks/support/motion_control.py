"""Test cases and scoring for `benchmarks/motion_control.py`, on the `toys` dataset.

The benchmark measures whether the content prompt or the motion prompt controls the action. Its test
conditions include plain prompts, content and motion prompts that contradict each other, a disabled
motion branch, and timelines.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import cycle, islice
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.evaluation.statistics import Proportion
from demo_t2v.synthetic.toys.captions import CaptionWriter
from demo_t2v.synthetic.toys.classifier import (
    ToyClassification,
    are_distinguishable,
    classify_toys,
)
from demo_t2v.synthetic.toys.renderer import CHARACTERS, ActionSegment
from demo_t2v.synthetic.toys.sampling import (
    FIRST_ONLY_ACTIONS,
    LAST_ONLY_ACTIONS,
    is_held_out_pair,
    sample_direction,
    sample_scene,
)
from support.pixel_error import MAX_PIXEL_ERROR, measure_pixel_error

ROWS: Final = ("plain", "contradiction", "branch-off", "timeline", "seeds", "then")
"""The names of the test conditions.

The `then` condition requests the same actions as `timeline`, but in a single prompt of the form
"..., then ...".
"""
DEFAULT_ROWS: Final = ROWS[:-1]
NUM_SEEDS: Final = 8
SEEDS_PROMPT: Final = "a dog runs"
SWITCH_FRAME: Final = 8
"""First frame of a timeline's second action."""
_P_UNSPECIFIED_SCENE: Final = 0.25
_P_NIGHT: Final = 0.15
_STILL_ACTIONS: Final = ("stand", "sit")


@dataclass(frozen=True)
class BenchmarkCase:
    """A test case: the prompts of one video and the expected character, actions and scene."""

    prompt: str
    motion_prompt: str
    """The motion prompt, or "" if the content prompt also serves as the motion prompt."""
    character: str
    acts: tuple[ActionSegment, ...]
    scene: str = ""
    """The expected scene, or "" if the prompt does not specify a scene."""
    night: bool = False
    distractor: str = ""
    """The action named in the content prompt, if that action contradicts the motion prompt."""


@dataclass(frozen=True)
class CaseResult:
    """A test case and the classification of its video."""

    case: BenchmarkCase
    result: ToyClassification
    pixel_error: float = math.nan
    """The result of `measure_pixel_error`, or NaN if no scene was recognized."""

    @property
    def matches_rendering(self) -> bool:
        """True if the video is close to the rendered clip, pixel by pixel."""
        return self.pixel_error <= MAX_PIXEL_ERROR

    @property
    def is_held_out(self) -> bool:
        """True if the case has a (character, action) pair that was held out from training."""
        return any(is_held_out_pair(self.case.character, act.action) for act in self.case.acts)

    @property
    def shows_character(self) -> bool:
        """True if the video shows the requested character."""
        return self.result.figure == self.case.character

    @property
    def shows_actions(self) -> bool:
        """True if the requested character performs every requested action, in any direction."""
        return self.shows_character and all(
            act.action in seen.alike and self.case.distractor not in seen.alike
            for act, seen in zip(self.case.acts, self.result.acts, strict=True)
        )

    @property
    def is_correct(self) -> bool:
        """True if the character, the actions and any directions named in the prompt are correct."""
        return self.shows_actions and all(
            act.direction in ("", seen.act.direction)
            for act, seen in zip(self.case.acts, self.result.acts, strict=True)
        )

    @property
    def is_moving(self) -> bool:
        """True if the best-matching action is neither standing nor sitting."""
        return any(seen.act.action not in _STILL_ACTIONS for seen in self.result.acts)

    @property
    def is_defective(self) -> bool:
        """True if the character is duplicated or missing in any frame."""
        return bool(self.result.defects)

    @property
    def shows_scene(self) -> bool:
        """True if the video shows the requested scene and time of day."""
        return (self.result.scene, self.result.night) == (self.case.scene, self.case.night)

    def describe(self) -> str:
        """Summarize the classification in one line."""
        result = self.result
        acts = (f"{seen.act.action} {seen.act.direction}".strip() for seen in result.acts)
        scene = f"{result.scene} at night" if result.night else result.scene
        parts = [result.figure or "no character", *acts, scene]
        if result.defects is not None:
            defects = vars(result.defects).items()
            parts += [f"{name} in {len(frames)} frames" for name, frames in defects if frames]
        return ", ".join(parts)


def make_cases(row: str, count: int, seed: int) -> list[BenchmarkCase]:
    """Return `count` test cases for the condition `row`, which is one of `ROWS`.

    The `seeds` condition ignores `count` and returns `NUM_SEEDS` cases. The `branch-off` condition
    uses the same prompts as `plain`.

    The cases cycle through the characters and cover the actions evenly, including the (character,
    action) pairs held out from training. Increasing `count` appends new cases without changing the
    earlier ones.
    """
    if row == "seeds":
        return [BenchmarkCase(SEEDS_PROMPT, "", "dog", (ActionSegment("run"),))] * NUM_SEEDS
    stream = {"plain": 0, "branch-off": 0, "contradiction": 1, "timeline": 2, "then": 2}[row]
    return list(islice(_sample_cases(row, np.random.default_rng([seed, stream])), count))


def _sample_cases(row: str, rng: np.random.Generator) -> Iterator[BenchmarkCase]:
    writer = CaptionWriter()
    uses: Counter[str] = Counter()
    pair_uses: Counter[tuple[str, str]] = Counter()

    def sample_action(character: str, excluded: Sequence[str] = ()) -> ActionSegment:
        actions = [action for action in CHARACTERS[character].actions if action not in excluded]
        rng.shuffle(actions)
        action = min(actions, key=lambda action: (pair_uses[character, action], uses[action]))
        uses[action] += 1
        pair_uses[character, action] += 1
        return ActionSegment(action, sample_direction(character, action, rng))

    for character in cycle(rng.permutation(list(CHARACTERS)).tolist()):
        acts: tuple[ActionSegment, ...]
        if row in ("timeline", "then"):
            first = sample_action(character, LAST_ONLY_ACTIONS)
            second = sample_action(character, (first.action, *FIRST_ONLY_ACTIONS))
            acts = first, replace(second, start=SWITCH_FRAME)
        else:
            acts = (sample_action(character),)
        scene = "" if rng.random() < _P_UNSPECIFIED_SCENE else sample_scene(character, acts, rng)
        night = bool(rng.random() < _P_NIGHT)

        named_acts: tuple[ActionSegment, ...] = acts
        motion_prompt = distractor = ""
        if row == "contradiction":
            others = [
                action
                for action in CHARACTERS[character].actions
                if are_distinguishable(character, acts[0].action, action)
            ]
            distractor = str(rng.choice(others))
            named_acts, motion_prompt = (
                (ActionSegment(distractor),),
                writer.write_motion_prompt(character, acts[0]),
            )
        elif row == "timeline":
            segments = (
                f"{act.start}: {writer.write_motion_prompt(character, act)}" for act in acts
            )
            named_acts, motion_prompt = (), "; ".join(segments)
        prompt = writer.write_caption(character, named_acts, scene, night)
        yield BenchmarkCase(prompt, motion_prompt, character, acts, scene, night, distractor)


def classify_case(case: BenchmarkCase, frames: NDArray[np.uint8]) -> CaseResult:
    """Classify the video (F, H, W, 3) of a test case and check each frame for defects."""
    starts = [act.start for act in case.acts]
    result = classify_toys(frames, starts, strict=True)
    if not (scene := case.scene or result.scene):
        return CaseResult(case, result)
    error = measure_pixel_error(frames, case.character, case.acts, scene, case.night)
    return CaseResult(case, result, error)


def count_distinct_variations(verdicts: Iterable[CaseResult]) -> int:
    """Count the distinct (scene, time of day, direction) combinations among the usable videos.

    A video is usable if the requested character is recognized, moves, and has no defects.
    """
    results = [
        v.result for v in verdicts if v.shows_character and v.is_moving and not v.is_defective
    ]
    return len({(result.scene, result.night, result.acts[0].act.direction) for result in results})


def summarize_cases(
    verdicts: Mapping[str, Sequence[CaseResult]],
) -> dict[str, Proportion | float | int]:
    """Compute the benchmark metrics from the results of each group of test cases."""
    metrics: dict[str, Proportion | float | int] = {}

    def add(label: str, group: Sequence[CaseResult], attribute: str) -> None:
        metrics[label] = Proportion.from_flags([getattr(verdict, attribute) for verdict in group])

    if plain := verdicts.get("plain"):
        add("plain prompt: character and action correct", plain, "is_correct")
    if contradiction := verdicts.get("contradiction"):
        add(
            "contradicting motion prompt: character and action correct", contradiction, "is_correct"
        )
    if off := verdicts.get("branch-off"):
        recognized = [verdict for verdict in off if verdict.shows_character]
        add("branch off: character recognized", off, "shows_character")
        add("branch off, of those: moving", recognized, "is_moving")
        add("branch off, of those: doing the requested action", recognized, "shows_actions")
        if recognized:
            chance = [
                len(verdict.result.acts[0].alike) / len(CHARACTERS[verdict.case.character].actions)
                for verdict in recognized
            ]
            metrics["branch off, of those: chance level"] = float(np.mean(chance))
    if timeline := verdicts.get("timeline"):
        add("two-action timeline: both halves correct", timeline, "is_correct")
    if then := verdicts.get("then"):
        add("two actions in one prompt: both halves correct", then, "is_correct")

    on = [v for row, group in verdicts.items() if row not in ("branch-off", "seeds") for v in group]
    for label, is_held_out in (("trained", False), ("held-out", True)):
        if group := [verdict for verdict in on if verdict.is_held_out == is_held_out]:
            add(f"branch on, {label} pairs: correct for the classifier", group, "is_correct")
            add(f"branch on, {label} pairs: close to the rendered clip", group, "matches_rendering")
    groups = {label: group for label, group in (("branch on", on), ("branch off", off)) if group}
    for label, videos in groups.items():
        add(f"{label}: doubled or missing character", videos, "is_defective")
    for label, videos in groups.items():
        add(f"{label}: named scene correct", [v for v in videos if v.case.scene], "shows_scene")
    if seeds := verdicts.get("seeds"):
        label = f'clearly different videos among {len(seeds)} seeds of "{SEEDS_PROMPT}"'
        metrics[label] = count_distinct_variations(seeds)
    return metrics
