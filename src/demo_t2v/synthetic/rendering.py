"""Renders a sprite at a given position, size and angle, and composites it over a background."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields
from typing import Final

import numpy as np
from numpy.typing import NDArray
from PIL import Image

_PYRAMID_RATIO: Final = 2**0.5
"""Size ratio between consecutive levels of a sprite pyramid."""


@dataclass(frozen=True)
class Track:
    """The pose of a character in each frame, as arrays of shape (F,).

    Lengths are fractions of the frame size, with x pointing right and y pointing down. Angles are
    in degrees, clockwise on the screen.
    """

    x: NDArray[np.float64]
    y: NDArray[np.float64]
    size: NDArray[np.float64]
    angle: NDArray[np.float64]
    width: NDArray[np.float64]
    """Horizontal scale factor. A value of -1 mirrors the sprite."""
    cell: NDArray[np.int64]
    """Index of the sprite in the sprite sheet."""

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, frames: slice) -> Track:
        return Track(*(getattr(self, field.name)[frames] for field in fields(self)))

    def iter_poses(self) -> Iterator[tuple[int, float, float, float, float, float]]:
        """Iterate over (cell, x, y, size, angle, width) for each frame."""
        return zip(self.cell, self.x, self.y, self.size, self.angle, self.width, strict=True)


def build_pyramid(picture: Image.Image, smallest: int = 16) -> tuple[Image.Image, ...]:
    """Build a premultiplied-alpha mipmap pyramid of a square image, in scale steps of sqrt(2)."""
    premultiplied, sizes = picture.convert("RGBa"), [picture.width]
    while (size := round(picture.width / _PYRAMID_RATIO ** len(sizes))) >= smallest:
        sizes.append(size)
    return tuple(premultiplied.resize((size, size), Image.Resampling.BOX) for size in sizes)


def render_pyramid(
    sizes: Sequence[Image.Image],
    x: float,
    y: float,
    size: float,
    angle: float,
    resolution: int,
    width: float = 1.0,
) -> NDArray[np.uint8]:
    """Render a sprite pyramid on a transparent frame: (H, W, 4) with premultiplied alpha."""
    pixel_size = size * resolution
    # Resample from the smallest level that is at least as large as the output, to avoid aliasing.
    large_enough = [level for level in sizes if level.width >= pixel_size * 0.95]
    source = large_enough[-1] if large_enough else sizes[0]
    scale = source.width / pixel_size
    cos, sin = np.cos(np.radians(angle)) * scale, np.sin(np.radians(angle)) * scale
    x_scale = np.copysign(max(abs(width), 0.3), width)  # keep a turning sprite visible edge-on
    cos_x, sin_x = cos / x_scale, sin / x_scale
    center_x, center_y, half = x * resolution, y * resolution, source.width / 2
    inverse = (
        *(cos_x, sin_x, half - cos_x * center_x - sin_x * center_y),
        *(-sin, cos, half + sin * center_x - cos * center_y),
    )
    image = source.transform(
        (resolution, resolution), Image.Transform.AFFINE, inverse, Image.Resampling.BILINEAR
    )
    return np.asarray(image)


def composite_sprites(
    background: NDArray[np.float32], figures: NDArray[np.uint8]
) -> NDArray[np.uint8]:
    """Composite premultiplied sprites (F, H, W, 4) over a background (H, W, 3) in [0, 255].

    Returns uint8 RGB frames of shape (F, H, W, 3).
    """
    alpha = figures[..., 3:].astype(np.float32) / 255.0
    frames = background * (1.0 - alpha) + figures[..., :3]
    rounded: NDArray[np.uint8] = np.clip(frames + 0.5, 0, 255).astype(np.uint8)
    return rounded
