"""The fixed list of benchmark prompts for the `sprites` dataset."""

from __future__ import annotations

import csv
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import EvaluationError
from demo_t2v.inference.jobs import derive_video_seed
from demo_t2v.synthetic.sprites.captions import write_caption
from demo_t2v.synthetic.sprites.classifier import classify_video
from demo_t2v.synthetic.sprites.renderer import (
    BACKGROUNDS,
    MOTIONS,
    OBJECTS,
    SPEEDS,
    render_clip,
    sample_trajectory,
)
from demo_t2v.synthetic.sprites.sampling import is_held_out_pair

TRAINED: Final = 216
"""Default number of prompts whose (object, motion) pair was seen in training."""
HELD_OUT: Final = 108
"""Default number of prompts whose (object, motion) pair was held out from training."""
_SPEED_PROBABILITIES: Final = (0.25, 0.5, 0.25)  # in the order of SPEEDS


@dataclass(frozen=True)
class SpritePrompt:
    """A benchmark prompt, the attributes it requests, and the seed of its video."""

    id: str
    prompt: str
    thing: str
    motion: str
    speed: str
    background: str
    held_out: bool
    seed: int

    def classify_video(self, frames: NDArray[np.uint8]) -> dict[str, Any]:
        """Classify a video generated from this prompt and return the fields of `VideoScore`."""
        result = classify_video(frames)
        return {
            "seen_thing": result.thing,
            "seen_motion": result.motion,
            "seen_background": result.background,
            "share": float(result.share.mean()),
            "deviation": None if result.thing is None else result.deviation,
        }

    def render_video(self, frames: int, side: int) -> NDArray[np.uint8]:
        """Render the ground-truth video (F, H, W, 3) of this prompt."""
        path = sample_trajectory(self.motion, self.speed, np.random.default_rng(self.seed), frames)
        return render_clip(self.thing, self.background, path, side)


def list_prompts(
    num_trained: int = TRAINED, num_held_out: int = HELD_OUT, seed: int = 0
) -> list[SpritePrompt]:
    """Return the benchmark prompts for trained pairs, followed by the prompts for held-out pairs.

    The two groups contain `num_trained` and `num_held_out` prompts, and each prompt has a different
    (object, motion) pair. Motions are balanced exactly, and objects are balanced as far as the
    available pairs allow. Increasing either count appends prompts to that group without changing
    the earlier ones. Raises EvaluationError if there are not enough pairs.
    """
    prompts: list[SpritePrompt] = []
    for label, count, default_count, is_held_out in (
        ("trained", num_trained, TRAINED, False),
        ("held-out", num_held_out, HELD_OUT, True),
    ):
        pairs = _choose_pairs(max(count, default_count), is_held_out, seed)[0]
        # Always use the generator state reached after the default number of pairs, so that the
        # prompt texts do not depend on `count`.
        rng = _choose_pairs(default_count, is_held_out, seed)[1]
        for number, (object_name, motion) in enumerate(pairs[:count]):
            speed = str(rng.choice(SPEEDS, p=_SPEED_PROBABILITIES))
            background = str(rng.choice(list(BACKGROUNDS)))
            text = write_caption(object_name, motion, speed, background)
            key = f"{label}-{number:03d}"
            request = object_name, motion, speed, background, is_held_out
            prompts.append(SpritePrompt(key, text, *request, derive_video_seed(seed, key, 0)))
    return prompts


def write_prompts(prompts: Iterable[SpritePrompt], file: Path) -> None:
    """Write the prompts and their IDs to a CSV file that `demo-t2v generate` can read."""
    with atomic_write(file) as partial, partial.open("w", encoding="utf-8", newline="") as stream:
        rows = csv.writer(stream, lineterminator="\n")
        rows.writerow(("id", "prompt"))
        rows.writerows((prompt.id, prompt.prompt) for prompt in prompts)


def _choose_pairs(
    count: int, is_held_out: bool, seed: int
) -> tuple[list[tuple[str, str]], np.random.Generator]:
    """Choose distinct (object, motion) pairs and return them with the random generator.

    Motions are chosen round-robin, and each motion is paired with the object that has been used
    least so far.
    """
    rng = np.random.default_rng((seed, is_held_out))
    remaining = {m: [t for t in OBJECTS if is_held_out_pair(t, m) == is_held_out] for m in MOTIONS}
    available = sum(map(len, remaining.values()))
    if not 0 <= count <= available:
        split = "held-out" if is_held_out else "trained"
        raise EvaluationError(
            f"The sprites dataset has only {available} {split} pairs, but {count} were requested. "
            f"Pass --{split} {available} or fewer."
        )
    uses = dict.fromkeys(OBJECTS, 0)
    pairs: list[tuple[str, str]] = []
    while len(pairs) < count:
        for motion in [m for m in MOTIONS if remaining[m]][: count - len(pairs)]:
            rng.shuffle(remaining[motion])
            object_name = min(remaining[motion], key=lambda name: uses[name])
            remaining[motion].remove(object_name)
            uses[object_name] += 1
            pairs.append((object_name, motion))
    return pairs, rng
