"""The prompts of the world `toys` with what they request, for the sprite score."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import cycle, islice
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.evaluation.synthetic.prompts import HELD_OUT, TRAINED, SpritePrompt
from demo_t2v.inference.jobs import video_seed
from demo_t2v.synthetic.toys.captions import Writer
from demo_t2v.synthetic.toys.classifier import classify_toys
from demo_t2v.synthetic.toys.renderer import FIGURES, SPEEDS, Act, perform, render
from demo_t2v.synthetic.toys.sampling import draw_direction, draw_scene, held_out

_AT_NIGHT: Final = " at night"


@dataclass(frozen=True)
class ToyPrompt(SpritePrompt):
    """A prompt for a figure; `thing` is its name, `motion` its action.

    `background` is a scene such as "park" or "park at night". What is empty may be anything.
    """

    direction: str = ""

    def see(self, frames: NDArray[np.uint8]) -> dict[str, Any]:
        """What a video of the prompt shows."""
        found = classify_toys(frames)
        seen = found.acts[0] if found.acts else None
        motion = None
        if seen is not None:
            act = seen.act
            way = act.direction if self.direction else ""
            same = not self.motion or self.motion in seen.alike
            motion = self.motion if same else act.action
            motion = motion if way == self.direction else f"{motion} to the {way or 'same place'}"
        return {
            "seen_thing": found.figure,
            "seen_motion": motion,
            "seen_background": _place(found.scene, found.night) if self.background else "",
            "share": float(found.share.mean()),
            "deviation": seen and seen.deviation,
        }

    def draw(self, frames: int, side: int) -> NDArray[np.uint8]:
        """The world's own video of the prompt, (F, H, W, 3)."""
        act = Act(self.motion, self.direction, self.speed)  # type: ignore[arg-type]
        scene = self.background.removesuffix(_AT_NIGHT)
        track = perform(self.thing, [act], frames)
        return render(track, scene, scene != self.background, side)


def list_toy_prompts(
    num_trained: int = TRAINED,
    num_held_out: int = HELD_OUT,
    seed: int = 0,
    known: Vocabulary | None = None,
) -> list[ToyPrompt]:
    """`num_trained` prompts with pairs of a figure and an action that training draws, then others.

    `known`: the words of the model; pairs with others are left out.
    All pairs come once before one comes again, with another scene, direction or speed.
    """
    prompts: list[ToyPrompt] = []
    for label, count, is_held_out in (
        ("trained", num_trained, False),
        ("held-out", num_held_out, True),
    ):
        prompts += islice(_draw(label, is_held_out, seed, known), count)
    return prompts


def _draw(
    label: str, is_held_out: bool, seed: int, known: Vocabulary | None
) -> Iterator[ToyPrompt]:
    rng = np.random.default_rng((seed, is_held_out))
    pairs = [
        (name, action)
        for name, figure in FIGURES.items()
        for action in figure.actions
        if held_out(name, action) == is_held_out
        and not (known and known.unknown(Writer().motion(name, Act(action))))
    ]
    rng.shuffle(pairs)
    texts: set[str] = set()
    for name, action in cycle(pairs):
        speed = str(rng.choice(SPEEDS, p=(0.1, 0.8, 0.1)))
        act = Act(action, draw_direction(name, action, rng), speed)
        scene, night = draw_scene(name, (act,), rng), bool(rng.random() < 0.2)
        text = Writer().caption(name, [act], scene, night)
        if text in texts:
            continue
        key = f"{label}-{len(texts):03d}"
        texts.add(text)
        chosen = name, action, speed, _place(scene, night), is_held_out
        yield ToyPrompt(key, text, *chosen, video_seed(seed, key, 0), act.direction)


def _place(scene: str, night: bool) -> str:
    """The scene with the time of day, as in `ToyPrompt.background`."""
    return scene + _AT_NIGHT * night
