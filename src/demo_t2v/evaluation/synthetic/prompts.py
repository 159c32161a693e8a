"""The fixed list of prompts of the sprite benchmark."""

from __future__ import annotations

import csv
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.evaluation.errors import EvaluationError
from demo_t2v.inference.jobs import video_seed
from demo_t2v.synthetic.sprites.captions import caption
from demo_t2v.synthetic.sprites.classifier import classify_video
from demo_t2v.synthetic.sprites.renderer import (
    BACKGROUNDS,
    MOTIONS,
    SPEEDS,
    THINGS,
    render,
    trajectory,
)
from demo_t2v.synthetic.sprites.sampling import held_out

TRAINED: Final = 216
"""Prompts of trained pairs in the full benchmark."""
HELD_OUT: Final = 108
"""Prompts of held-out pairs in the full benchmark."""
_SPEED_PROBABILITIES: Final = (0.25, 0.5, 0.25)  # of SPEEDS


@dataclass(frozen=True)
class SpritePrompt:
    """One prompt and what it requests; `seed` is the seed of its video."""

    id: str
    prompt: str
    thing: str
    motion: str
    speed: str
    background: str
    held_out: bool
    seed: int

    def see(self, frames: NDArray[np.uint8]) -> dict[str, Any]:
        """What a video of the prompt shows, in the fields of `VideoScore`."""
        found = classify_video(frames)
        return {
            "seen_thing": found.thing,
            "seen_motion": found.motion,
            "seen_background": found.background,
            "share": float(found.share.mean()),
            "deviation": None if found.thing is None else found.deviation,
        }

    def draw(self, frames: int, side: int) -> NDArray[np.uint8]:
        """The world's own video of the prompt, (F, H, W, 3)."""
        path = trajectory(self.motion, self.speed, np.random.default_rng(self.seed), frames)
        return render(self.thing, self.background, path, side)


def list_prompts(
    num_trained: int = TRAINED, num_held_out: int = HELD_OUT, seed: int = 0
) -> list[SpritePrompt]:
    """The list: `num_trained` prompts of different trained pairs, then `num_held_out` others.

    A pair is a thing and a motion. Motions are balanced exactly, things as nearly as the pairs
    allow. Each part of a longer list begins with that of a shorter one. Raises EvaluationError for
    more prompts than there are pairs.
    """
    prompts: list[SpritePrompt] = []
    for label, count, full, is_held_out in (
        ("trained", num_trained, TRAINED, False),
        ("held-out", num_held_out, HELD_OUT, True),
    ):
        pairs = _choose_pairs(max(count, full), is_held_out, seed)[0]
        rng = _choose_pairs(full, is_held_out, seed)[1]  # one for the texts of longer lists, too
        for number, (thing, motion) in enumerate(pairs[:count]):
            speed = str(rng.choice(SPEEDS, p=_SPEED_PROBABILITIES))
            background = str(rng.choice(list(BACKGROUNDS)))
            text = caption(thing, motion, speed, background)
            key = f"{label}-{number:03d}"
            chosen = thing, motion, speed, background, is_held_out
            prompts.append(SpritePrompt(key, text, *chosen, video_seed(seed, key, 0)))
    return prompts


def write_prompts(prompts: Iterable[SpritePrompt], file: Path) -> None:
    """Write ids and prompts as CSV, which `demo-t2v generate` reads. Raises OSError."""
    with atomic_write(file) as partial, partial.open("w", encoding="utf-8", newline="") as stream:
        rows = csv.writer(stream, lineterminator="\n")
        rows.writerow(("id", "prompt"))
        rows.writerows((prompt.id, prompt.prompt) for prompt in prompts)


def _choose_pairs(
    count: int, is_held_out: bool, seed: int
) -> tuple[list[tuple[str, str]], np.random.Generator]:
    """Different pairs (thing, motion), and the generator that chose them.

    The motions come in turn, each with the least used thing.
    """
    rng = np.random.default_rng((seed, is_held_out))
    left = {m: [t for t in THINGS if held_out(t, m) == is_held_out] for m in MOTIONS}
    available = sum(map(len, left.values()))
    if not 0 <= count <= available:
        kind = "held-out" if is_held_out else "trained"
        raise EvaluationError(f"{count} {kind} pairs: there are {available} of them")
    uses = dict.fromkeys(THINGS, 0)
    pairs: list[tuple[str, str]] = []
    while len(pairs) < count:
        for motion in [m for m in MOTIONS if left[m]][: count - len(pairs)]:
            rng.shuffle(left[motion])
            thing = min(left[motion], key=uses.__getitem__)
            left[motion].remove(thing)
            uses[thing] += 1
            pairs.append((thing, motion))
    return pairs, rng
