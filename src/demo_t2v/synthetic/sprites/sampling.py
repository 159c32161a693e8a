"""Samples random captioned clips of the `sprites` dataset."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.sprites.captions import parse_motion_phrase, write_caption
from demo_t2v.synthetic.sprites.renderer import (
    BACKGROUNDS,
    MOTIONS,
    OBJECTS,
    SPEEDS,
    Trajectory,
    render_background,
    render_clip,
    sample_trajectory,
)


@dataclass(frozen=True)
class SpriteClip:
    """A captioned clip with its ground truth. `frames` is uint8 RGB of shape (F, H, W, 3)."""

    frames: NDArray[np.uint8]
    caption: str
    thing: str
    motion: str
    speed: str
    background: str
    truth: Trajectory

    @property
    def motions(self) -> tuple[tuple[int, str], ...]:
        """A single-entry timeline that holds the caption's motion phrase."""
        return ((0, parse_motion_phrase(self.caption)),)

    def render_background(self, resolution: int) -> NDArray[np.float32]:
        """Render the background without the object: (H, W, 3) in [0, 255]."""
        return render_background(self.background, resolution)


def is_held_out_pair(thing: str, motion: str) -> bool:
    """Return True if an (object, motion) pair is held out from training (20% of all pairs)."""
    return (OBJECTS.index(thing) + 2 * list(MOTIONS).index(motion)) % 5 == 0


def sample_static_clip(
    rng: np.random.Generator, resolution: int = 64, frames: int = 1
) -> SpriteClip:
    """Sample a static clip of an object with a random size and position.

    In two thirds of the clips, the object is rotated by a uniformly sampled angle. Moving clips, by
    contrast, do not cover all angles evenly. The caption does not mention a motion.
    """
    object_name = OBJECTS[rng.integers(len(OBJECTS))]
    background = list(BACKGROUNDS)[rng.integers(len(BACKGROUNDS))]
    rotated = rng.random() < 2 / 3
    x, y, size = rng.uniform((0.2, 0.2, 0.26), (0.8, 0.8, 0.63))
    angle = rng.uniform(-180.0, 180.0) * rotated
    pose = Trajectory(*(np.array([value]) for value in (x, y, size, angle)))
    frame = render_clip(object_name, background, pose, resolution)
    return SpriteClip(
        frames=np.repeat(frame, frames, axis=0),
        caption=write_caption(object_name, "", "", background),
        thing=object_name,
        motion="still",
        speed="",
        background=background,
        truth=Trajectory(*(np.repeat(value, frames) for value in vars(pose).values())),
    )


def sample_sprite_clip(
    rng: np.random.Generator,
    resolution: int = 64,
    frames: int = 16,
    still: bool = False,
    emphasis: Mapping[str, int] | None = None,
) -> SpriteClip:
    """Sample a clip of a random (object, motion) pair that is not held out.

    If `still` is set, return one random frame of a 16-frame clip, with that clip's caption.
    `emphasis` maps object and motion names to relative frequencies, which default to 1.
    """
    counts = emphasis or {}
    objects, motions = (
        [name for name in names for _ in range(counts.get(name, 1))] for names in (OBJECTS, MOTIONS)
    )
    while True:
        object_name, motion = (
            objects[rng.integers(len(objects))],
            motions[rng.integers(len(motions))],
        )
        if not is_held_out_pair(object_name, motion):
            break
    speed = SPEEDS[rng.integers(len(SPEEDS))]
    background = list(BACKGROUNDS)[rng.integers(len(BACKGROUNDS))]
    path = sample_trajectory(motion, speed, rng, 16 if still else frames)
    if still:
        path = path.select_frame(int(rng.integers(len(path.x))))
    return SpriteClip(
        frames=render_clip(object_name, background, path, resolution),
        caption=write_caption(object_name, motion, speed, background, rng),
        thing=object_name,
        motion=motion,
        speed=speed,
        background=background,
        truth=path,
    )
