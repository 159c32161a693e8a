"""Draws the figures of a world: a picture at a position, size and angle, before a background."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields
from typing import Final

import numpy as np
from numpy.typing import NDArray
from PIL import Image

_SHRINK: Final = 2**0.5
"""Between the sizes in which a picture is stored."""


@dataclass(frozen=True)
class Track:
    """How a figure is drawn in each frame: arrays (F,).

    Lengths are fractions of the frame's side, x to the right and y down; angles are degrees,
    clockwise on the screen.
    """

    x: NDArray[np.float64]
    y: NDArray[np.float64]
    size: NDArray[np.float64]
    angle: NDArray[np.float64]
    width: NDArray[np.float64]
    """Factor of the horizontal size: -1 mirrors the picture."""
    cell: NDArray[np.int64]
    """Number of the picture."""

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, frames: slice) -> Track:
        return Track(*(getattr(self, field.name)[frames] for field in fields(self)))

    def poses(self) -> Iterator[tuple[int, float, float, float, float, float]]:
        """Cell, x, y, size, angle and width of each frame."""
        return zip(self.cell, self.x, self.y, self.size, self.angle, self.width, strict=True)


def pyramid(picture: Image.Image, smallest: int = 16) -> tuple[Image.Image, ...]:
    """A square picture with premultiplied alpha, in sizes that shrink by the square root of two."""
    whole, sides = picture.convert("RGBa"), [picture.width]
    while (side := round(picture.width / _SHRINK ** len(sides))) >= smallest:
        sides.append(side)
    return tuple(whole.resize((side, side), Image.Resampling.BOX) for side in sides)


def draw_figure(
    sizes: Sequence[Image.Image],
    x: float,
    y: float,
    size: float,
    angle: float,
    resolution: int,
    width: float = 1.0,
) -> NDArray[np.uint8]:
    """A `pyramid` on a transparent frame: uint8 (H, W, 4) with premultiplied alpha."""
    side = size * resolution
    # The smallest stored size that is at least the result's: no aliasing, little blur.
    large_enough = [each for each in sizes if each.width >= side * 0.95]
    source = large_enough[-1] if large_enough else sizes[0]
    scale = source.width / side
    cos, sin = np.cos(np.radians(angle)) * scale, np.sin(np.radians(angle)) * scale
    across = np.copysign(max(abs(width), 0.3), width)  # a figure that turns is never a line
    cos_x, sin_x = cos / across, sin / across
    centre_x, centre_y, half = x * resolution, y * resolution, source.width / 2
    inverse = (
        *(cos_x, sin_x, half - cos_x * centre_x - sin_x * centre_y),
        *(-sin, cos, half + sin * centre_x - cos * centre_y),
    )
    picture = source.transform(
        (resolution, resolution), Image.Transform.AFFINE, inverse, Image.Resampling.BILINEAR
    )
    return np.asarray(picture)


def compose(background: NDArray[np.float32], figures: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Figures (F, H, W, 4) with premultiplied alpha on a background (H, W, 3) in [0, 255].

    The frames are uint8 RGB, (F, H, W, 3).
    """
    alpha = figures[..., 3:].astype(np.float32) / 255.0
    frames = background * (1.0 - alpha) + figures[..., :3]
    rounded: NDArray[np.uint8] = np.clip(frames + 0.5, 0, 255).astype(np.uint8)
    return rounded
