"""Benchmark prompts for the `toys` dataset."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import cycle, islice
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.core.errors import EvaluationError
from demo_t2v.evaluation.synthetic.prompts import HELD_OUT, TRAINED, SpritePrompt
from demo_t2v.inference.jobs import derive_video_seed
from demo_t2v.synthetic.toys.captions import CaptionWriter
from demo_t2v.synthetic.toys.classifier import classify_toys
from demo_t2v.synthetic.toys.renderer import (
    CHARACTERS,
    SPEEDS,
    ActionSegment,
    compute_track,
    render_clip,
)
from demo_t2v.synthetic.toys.sampling import is_held_out_pair, sample_direction, sample_scene

_AT_NIGHT: Final = " at night"
_MAX_DUPLICATES: Final = 500
"""Sampling stops after this many consecutive duplicate prompts."""


@dataclass(frozen=True)
class ToyPrompt(SpritePrompt):
    """A `toys` prompt, in which `thing` is the character and `motion` is the action.

    `background` is a scene such as "park" or "park at night". An empty field places no constraint
    on the video, so any recognized value counts as correct.
    """

    direction: str = ""

    def classify_video(self, frames: NDArray[np.uint8]) -> dict[str, Any]:
        """Classify a video generated from this prompt and return the fields of `VideoScore`."""
        result = classify_toys(frames)
        seen = result.acts[0] if result.acts else None
        motion = None
        if seen is not None:
            act = seen.act
            direction = act.direction if self.direction else ""
            matches = not self.motion or self.motion in seen.alike
            motion = self.motion if matches else act.action
            motion = (
                motion
                if direction == self.direction
                else f"{motion} to the {direction or 'same place'}"
            )
        return {
            "seen_thing": result.figure,
            "seen_motion": motion,
            "seen_background": _format_scene(result.scene, result.night) if self.background else "",
            "share": float(result.share.mean()),
            "deviation": seen and seen.deviation,
        }

    def render_video(self, frames: int, side: int) -> NDArray[np.uint8]:
        """Render the ground-truth video (F, H, W, 3) of this prompt."""
        act = ActionSegment(self.motion, self.direction, self.speed)  # type: ignore[arg-type]
        scene = self.background.removesuffix(_AT_NIGHT)
        track = compute_track(self.thing, [act], frames)
        return render_clip(track, scene, scene != self.background, side)


def list_toy_prompts(
    num_trained: int = TRAINED,
    num_held_out: int = HELD_OUT,
    seed: int = 0,
    known: Vocabulary | None = None,
) -> list[ToyPrompt]:
    """Return the benchmark prompts for trained pairs, followed by the prompts for held-out pairs.

    The two groups contain `num_trained` and `num_held_out` prompts. Every (character, action) pair
    is used once before any pair is repeated with another scene, direction or speed. Pairs are
    skipped if they need words that are not in the `known` vocabulary. Raises EvaluationError if
    there are not enough distinct prompts.
    """
    prompts: list[ToyPrompt] = []
    for label, count, is_held_out in (
        ("trained", num_trained, False),
        ("held-out", num_held_out, True),
    ):
        prompts += islice(_sample_prompts(label, is_held_out, seed, known), count)
    return prompts


def _sample_prompts(
    label: str, is_held_out: bool, seed: int, known: Vocabulary | None
) -> Iterator[ToyPrompt]:
    rng = np.random.default_rng((seed, is_held_out))
    pairs = [
        (name, action)
        for name, character in CHARACTERS.items()
        for action in character.actions
        if is_held_out_pair(name, action) == is_held_out
        and not (
            known
            and known.find_unknown_words(
                CaptionWriter().write_motion_prompt(name, ActionSegment(action))
            )
        )
    ]
    rng.shuffle(pairs)
    texts: set[str] = set()
    duplicates = 0
    for name, action in cycle(pairs):
        speed = str(rng.choice(SPEEDS, p=(0.1, 0.8, 0.1)))
        act = ActionSegment(action, sample_direction(name, action, rng), speed)
        scene, night = sample_scene(name, (act,), rng), bool(rng.random() < 0.2)
        text = CaptionWriter().write_caption(name, [act], scene, night)
        if text in texts:
            duplicates += 1
            if duplicates > _MAX_DUPLICATES:
                raise EvaluationError(
                    f"The toys dataset provides only {len(texts)} distinct {label} prompts. "
                    f"Pass --{label} {len(texts)} or fewer."
                )
            continue
        duplicates = 0
        key = f"{label}-{len(texts):03d}"
        texts.add(text)
        request = name, action, speed, _format_scene(scene, night), is_held_out
        yield ToyPrompt(key, text, *request, derive_video_seed(seed, key, 0), act.direction)


def _format_scene(scene: str, night: bool) -> str:
    """Format a scene and the time of day as in `ToyPrompt.background`."""
    return scene + _AT_NIGHT * night
