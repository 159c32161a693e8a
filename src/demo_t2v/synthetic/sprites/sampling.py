"""Random captioned clips of the sprites dataset."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.sprites.captions import caption, motion_phrase
from demo_t2v.synthetic.sprites.renderer import (
    BACKGROUNDS,
    MOTIONS,
    SPEEDS,
    THINGS,
    Trajectory,
    render,
    render_background,
    trajectory,
)


@dataclass(frozen=True)
class Clip:
    """One captioned clip; `frames` is uint8 RGB of shape (F, H, W, 3)."""

    frames: NDArray[np.uint8]
    caption: str
    thing: str
    motion: str
    speed: str
    background: str
    truth: Trajectory

    @property
    def motions(self) -> tuple[tuple[int, str], ...]:
        """The motion phrase of the caption, as a timeline with one entry."""
        return ((0, motion_phrase(self.caption)),)

    def render_background(self, resolution: int) -> NDArray[np.float32]:
        """Render the background without the object: (H, W, 3) in [0, 255]."""
        return render_background(self.background, resolution)


def held_out(thing: str, motion: str) -> bool:
    """Whether the pair is one of the fifth of all pairs that training never draws."""
    return (THINGS.index(thing) + 2 * list(MOTIONS).index(motion)) % 5 == 0


def draw_pose(rng: np.random.Generator, resolution: int = 64, frames: int = 1) -> Clip:
    """Draw a clip of a thing that does not move, at a random size and position.

    Two of three things are rotated by a random angle; all angles are equally frequent, unlike in
    the motions. The caption names no motion.
    """
    thing = THINGS[rng.integers(len(THINGS))]
    background = list(BACKGROUNDS)[rng.integers(len(BACKGROUNDS))]
    rotated = rng.random() < 2 / 3
    x, y, size = rng.uniform((0.2, 0.2, 0.26), (0.8, 0.8, 0.63))
    angle = rng.uniform(-180.0, 180.0) * rotated
    pose = Trajectory(*(np.array([value]) for value in (x, y, size, angle)))
    picture = render(thing, background, pose, resolution)
    return Clip(
        frames=np.repeat(picture, frames, axis=0),
        caption=caption(thing, "", "", background),
        thing=thing,
        motion="still",
        speed="",
        background=background,
        truth=Trajectory(*(np.repeat(value, frames) for value in vars(pose).values())),
    )


def draw_clip(
    rng: np.random.Generator,
    resolution: int = 64,
    frames: int = 16,
    still: bool = False,
    emphasis: Mapping[str, int] | None = None,
) -> Clip:
    """Draw one clip of a random pair of thing and motion that is not held out.

    With `still` it is one random frame of a clip of 16, with the caption of the clip. `emphasis`
    has the relative frequency of a thing or a motion by its name; others have 1.
    """
    counts = emphasis or {}
    things, motions = (
        [name for name in names for _ in range(counts.get(name, 1))] for names in (THINGS, MOTIONS)
    )
    while True:
        thing, motion = things[rng.integers(len(things))], motions[rng.integers(len(motions))]
        if not held_out(thing, motion):
            break
    speed = SPEEDS[rng.integers(len(SPEEDS))]
    background = list(BACKGROUNDS)[rng.integers(len(BACKGROUNDS))]
    path = trajectory(motion, speed, rng, 16 if still else frames)
    if still:
        path = path.frame(int(rng.integers(len(path.x))))
    return Clip(
        frames=render(thing, background, path, resolution),
        caption=caption(thing, motion, speed, background, rng),
        thing=thing,
        motion=motion,
        speed=speed,
        background=background,
        truth=path,
    )
