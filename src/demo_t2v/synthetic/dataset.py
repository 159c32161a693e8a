"""The worlds that trainings draw their clips from, by name."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic import World
from demo_t2v.synthetic.sprites import renderer as sprite_renderer
from demo_t2v.synthetic.sprites import sampling as sprite_sampling


class Positions(Protocol):
    """Where the figure is in each frame: arrays (F,), in fractions of the frame's side."""

    @property
    def x(self) -> NDArray[np.float64]: ...

    @property
    def y(self) -> NDArray[np.float64]: ...


class DrawnClip(Protocol):
    """A clip of a world with its caption; `frames` is uint8 RGB of shape (F, H, W, 3)."""

    @property
    def frames(self) -> NDArray[np.uint8]: ...

    @property
    def caption(self) -> str: ...

    @property
    def truth(self) -> Positions: ...


def draw_clip(
    world: World,
    rng: np.random.Generator,
    resolution: int,
    frames: int = 16,
    still: bool = False,
    alone: bool = False,
) -> DrawnClip:
    """A random clip; with `still` one random frame of a clip of 16, with the clip's caption.

    `alone`: the figures of the world `toys` are before grey.
    """
    if world == "toys":
        from demo_t2v.synthetic.toys import sampling as toy_sampling

        return toy_sampling.draw_clip(rng, resolution, frames, still=still, alone=alone)
    return sprite_sampling.draw_clip(rng, resolution, frames, still=still)


@dataclass(frozen=True)
class FramePair:
    """A frame as an autoencoder sees it, and what its latents should be made of.

    Arrays are (H, W, 3) in [0, 255].
    """

    frame: NDArray[np.uint8]
    taught: NDArray[np.uint8] | NDArray[np.float32]
    """The frame as the teacher sees it, smaller; in the world `toys` the latents (C, h, w)."""
    background: NDArray[np.float32]
    """What `frame` shows without the thing."""
    place: tuple[float, float]
    """The thing's centre, x and y, in fractions of the frame's side."""


def draw_pair(
    world: World, rng: np.random.Generator, resolution: int, taught_side: int
) -> FramePair:
    """A random frame of a world, for an autoencoder and what teaches it."""
    if world == "toys":
        from demo_t2v.synthetic.toys import latents as toy_latents
        from demo_t2v.synthetic.toys import renderer as toy_renderer
        from demo_t2v.synthetic.toys import sampling as toy_sampling

        toy = toy_sampling.draw_clip(rng, resolution, still=True)
        scene = toy.scene, toy.night, resolution
        latents = toy_latents.small_pictures(toy.truth, *scene, taught_side)[:, 0]
        return FramePair(toy.frames[0], latents, toy_renderer.background(*scene), _place(toy))
    clip = sprite_sampling.draw_pose(rng, resolution)
    taught = sprite_renderer.render(clip.thing, clip.background, clip.truth, taught_side)
    background = sprite_renderer.render_background(clip.background, resolution)
    return FramePair(clip.frames[0], taught[0], background, _place(clip))


def _place(clip: DrawnClip) -> tuple[float, float]:
    return clip.truth.x[0], clip.truth.y[0]
