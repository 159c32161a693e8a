"""The latents of the world `toys`: small pictures, of which a decoder makes the frames.

They show little, and much of it alike, so a denoiser learns them sooner than an autoencoder's own
latents. The decoder knows the details: the pictures of the world are few.
"""

from __future__ import annotations

from functools import cache, lru_cache
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.rendering import Track, draw_figure
from demo_t2v.synthetic.toys.renderer import background, picture

CHANNELS: Final = 7
"""The figure's colours before grey, its opacity, and the colours of the scene."""
_FIGURE: Final = np.array([4.5, 4.5, 4.5, 3], np.float32)
_SCENE: Final = 1.5
"""Factors that make what a channel shows about as strong as the noise."""


def small_pictures(
    track: Track, scene: str, night: bool, resolution: int, side: int
) -> NDArray[np.float32]:
    """The latents (7, F, side, side) of a clip whose frames have `resolution` pixels."""
    figures = np.stack([_figure(pose, resolution, side) for pose in track.poses()], axis=1)
    behind = _scene(scene, night, resolution, side)[:, None]
    return np.concatenate([figures, np.repeat(behind, len(track), axis=1)])


@lru_cache(maxsize=60_000)  # 250 MB; figures come to the same places again and again
def _figure(
    pose: tuple[int, float, float, float, float, float], resolution: int, side: int
) -> NDArray[np.float32]:
    cell, x, y, size, angle, width = pose
    drawn = draw_figure(picture(cell), x, y, size, angle, resolution, width).astype(np.float32)
    opacity = drawn[..., 3:] / 255
    colours = drawn[..., :3] / 127.5 - opacity  # in [-1, 1], with 0 for grey
    return _means(np.concatenate([colours, opacity], axis=-1), side) * _FIGURE[:, None, None]


@cache
def _scene(scene: str, night: bool, resolution: int, side: int) -> NDArray[np.float32]:
    return _means(background(scene, night, resolution) / 127.5 - 1, side) * _SCENE


def _means(pixels: NDArray[np.float32], side: int) -> NDArray[np.float32]:
    """The mean of each cell of a frame (H, W, C): (C, side, side)."""
    cell = len(pixels) // side
    means = pixels.reshape(side, cell, side, cell, -1).mean(axis=(1, 3))
    return np.ascontiguousarray(means.transpose(2, 0, 1))
