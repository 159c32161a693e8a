"""Precomputed latents of the `toys` dataset: thumbnails of the character and the scene.

A denoiser learns these simple, regular latents faster than unconstrained VAE latents. Because the
dataset has only a small number of sprites and scenes, the decoder can memorize the detail that the
thumbnails lack.
"""

from __future__ import annotations

from functools import cache, lru_cache
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.rendering import Track, render_pyramid
from demo_t2v.synthetic.toys.renderer import load_sprite, render_scene

CHANNELS: Final = 7
"""Latent channels: the character's RGB on gray, its opacity, and the scene's RGB."""
_CHARACTER_SCALE: Final = np.array([4.5, 4.5, 4.5, 3], np.float32)
_SCENE_SCALE: Final = 1.5
"""Factors that scale each latent channel to roughly the magnitude of the diffusion noise."""


def compute_latents(
    track: Track, scene: str, night: bool, resolution: int, side: int
) -> NDArray[np.float32]:
    """Compute the latents (7, F, side, side) of a clip rendered at `resolution`."""
    characters = np.stack(
        [_encode_character(pose, resolution, side) for pose in track.iter_poses()], axis=1
    )
    backdrop = _encode_scene(scene, night, resolution, side)[:, None]
    return np.concatenate([characters, np.repeat(backdrop, len(track), axis=1)])


@lru_cache(maxsize=60_000)  # 250 MB; the same poses recur in many clips
def _encode_character(
    pose: tuple[int, float, float, float, float, float], resolution: int, side: int
) -> NDArray[np.float32]:
    cell, x, y, size, angle, width = pose
    sprite = render_pyramid(load_sprite(cell), x, y, size, angle, resolution, width).astype(
        np.float32
    )
    opacity = sprite[..., 3:] / 255
    colors = sprite[..., :3] / 127.5 - opacity  # in [-1, 1], where 0 is gray
    return (
        _average_pool(np.concatenate([colors, opacity], axis=-1), side)
        * _CHARACTER_SCALE[:, None, None]
    )


@cache
def _encode_scene(scene: str, night: bool, resolution: int, side: int) -> NDArray[np.float32]:
    return _average_pool(render_scene(scene, night, resolution) / 127.5 - 1, side) * _SCENE_SCALE


def _average_pool(pixels: NDArray[np.float32], side: int) -> NDArray[np.float32]:
    """Average-pool a frame (H, W, C) to (C, side, side)."""
    cell = len(pixels) // side
    means = pixels.reshape(side, cell, side, cell, -1).mean(axis=(1, 3))
    return np.ascontiguousarray(means.transpose(2, 0, 1))
