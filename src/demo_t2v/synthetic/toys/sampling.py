"""Draws random clips of the world `toys` with their captions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.rendering import Track
from demo_t2v.synthetic.toys.captions import Writer
from demo_t2v.synthetic.toys.renderer import (
    FIGURES,
    SCENES,
    SPEEDS,
    WHOLE,
    Act,
    Direction,
    Figure,
    background,
    home,
    perform,
    render,
)

_ACTS: Final = (0.7, 0.27, 0.03)
"""Fractions of the clips with one, two and three acts."""
_QUARTERS: Final = (0.15, 0.7, 0.15)
"""How often the second act begins after one, two or three quarters of a clip."""
FIRST: Final = ("fall", "land")
LAST: Final = ("rise", "nearer", "away")
"""Actions that no other one precedes, or follows."""


@dataclass(frozen=True)
class ToyClip:
    """One clip with its caption; `frames` is uint8 RGB of shape (F, H, W, 3)."""

    frames: NDArray[np.uint8]
    caption: str
    motions: tuple[tuple[int, str], ...]
    """Motion prompts, and the frames at which they begin."""
    figure: str
    acts: tuple[Act, ...]
    scene: str
    night: bool
    truth: Track

    def render_background(self, resolution: int) -> NDArray[np.float32]:
        """Render the scene without the character: (H, W, 3) in [0, 255]."""
        return background(self.scene, self.night, resolution)


def held_out(figure: str, action: str) -> bool:
    """Whether training never draws the pair, as one in nine.

    Only actions that look alike for all figures are held out, not those with pictures of their own,
    and not how somebody takes off and lands, which people ask for.
    """
    if action not in WHOLE or action in FIGURES[figure].moves or action in ("rise", "land"):
        return False
    return (list(FIGURES).index(figure) + 2 * WHOLE.index(action)) % 5 == 0


def draw_clip(
    rng: np.random.Generator,
    resolution: int = 128,
    frames: int = 16,
    still: bool = False,
    alone: bool = False,
    figures: Sequence[str] = (),
) -> ToyClip:
    """Draw one clip of a random figure; with `still` one random frame of a clip of 16.

    A figure that is `alone` is before grey instead of its scene, and the caption says what it does.
    Some others say it in the motion prompts alone, and a few not at all: the figure then does what
    it does by nature.
    """
    length = 16 if still else frames
    names = list(figures or FIGURES)
    names += 4 * [name for name in names if len(FIGURES[name].loops) > 4]  # people do most
    figure = names[rng.integers(len(names))]
    count = 1 + int(rng.choice(len(_ACTS), p=_ACTS)) if length >= 8 else 1
    quarters = sorted(rng.choice([1, 2, 3], count - 1, replace=False, p=_QUARTERS))
    starts = [0, *(int(quarter) * length // 4 for quarter in quarters)]
    acts = tuple(
        _draw_act(figure, start, number == count - 1, rng) for number, start in enumerate(starts)
    )
    said = 1.0 if alone else rng.random()
    if said < 0.04:
        acts = (Act(next(iter(FIGURES[figure].moves))),)
    told = draw_scene(figure, acts, rng) if rng.random() < 0.85 else ""
    scene, night = told or home(figure, acts), bool(rng.random() < 0.2)
    track = perform(figure, acts, length)
    if still:
        frame = int(rng.integers(length))
        track = track[frame : frame + 1]
        last = max(number for number, act in enumerate(acts) if act.start <= frame)
        acts = (replace(acts[last], start=0),)
    writer = Writer(rng)
    caption = writer.caption(figure, acts if said > 0.25 else (), told, night)
    motions = tuple((act.start, writer.motion(*_told(figure, act, names, rng))) for act in acts)
    return ToyClip(
        frames=render(track, "" if alone else scene, night, resolution),
        caption=caption,
        motions=motions if 0.04 < said < 0.5 else ((0, caption),),
        figure=figure,
        acts=acts,
        scene=scene,
        night=night,
        truth=track,
    )


def _told(figure: str, act: Act, names: list[str], rng: np.random.Generator) -> tuple[str, Act]:
    """An act for its motion prompt, now and then as that of another figure.

    So a network learns that motion prompts say how a figure moves, and not which one it is.
    """
    other = names[rng.integers(len(names))]
    if rng.random() < 0.3:
        if act.action in FIGURES[other].actions:
            return other, act
        if act.action == next(iter(FIGURES[figure].moves)):
            return other, replace(act, action=next(iter(FIGURES[other].moves)))
    return figure, act


def _draw_act(name: str, start: int, is_last: bool, rng: np.random.Generator) -> Act:
    """An action that is not held out; often the one that the figure does by nature.

    Only the first one begins in the sky, and only the last one ends there or at another size. Else
    a network would have to learn all other actions at many heights and sizes.
    """
    figure = FIGURES[name]
    excluded = (FIRST if start else ()) + (() if is_last else LAST)
    allowed = [
        action for action in figure.actions if not held_out(name, action) and action not in excluded
    ]
    # Each size and each width is new.
    allowed += [action for action in ("nearer", "away", "turn") if action in allowed]
    allowed += 2 * [action for action in allowed if _has_own_pictures(figure, action)]
    by_nature = next(iter(figure.moves))
    action = by_nature if rng.random() < 0.2 else allowed[rng.integers(len(allowed))]
    direction = draw_direction(name, action, rng)
    speed = ""
    if travels(name, action) and rng.random() < 0.3:
        speed = (SPEEDS[0], SPEEDS[2])[rng.integers(2)]
    return Act(action, direction, speed, start)


def _has_own_pictures(figure: Figure, action: str) -> bool:
    """Whether a whole loop is shown by this action alone, which is not what it does by nature."""
    loops = [move.loop for move in figure.moves.values()]
    loop = figure.moves[action].loop if action in figure.moves else loops[0]
    return loop != loops[0] and loops.count(loop) == 1 and figure.loops[loop] > 1


def travels(name: str, action: str) -> bool:
    """Whether the figure goes somewhere."""
    moves = FIGURES[name].moves
    return action in moves and moves[action].step > 0


def draw_direction(name: str, action: str, rng: np.random.Generator) -> Direction:
    """A direction for half of the figures that go somewhere, and for some that jump."""
    is_traveling = travels(name, action)
    if (is_traveling or action == "jump") and rng.random() < (0.5 if is_traveling else 0.3):
        return "left" if rng.integers(2) else "right"
    return ""


def draw_scene(name: str, acts: tuple[Act, ...], rng: np.random.Generator) -> str:
    """A scene that fits the figure, mostly."""
    place = FIGURES[name].place
    swims = place == "water" or any(act.action == "swim" for act in acts)
    if swims and rng.random() < 0.8:
        return "sea"
    if place == "air" and rng.random() < 0.25:
        return "sky"
    while True:
        scene = SCENES[rng.integers(len(SCENES))]
        if place != "ground" or scene not in ("sky", "sea", "space") or rng.random() < 0.4:
            return scene
