"""Template matching: measures how much of a frame is explained by a sprite in a given pose.

A sprite with premultiplied color P and opacity a on a background B produces the frame I = B + S,
where S = P - a B. With D = I - B, a pose explains the fraction (2<D, S> - <S, S>) / <D, D> of the
foreground, which the code calls its `share`. The fraction is 1 for an exact match and 0 for a match
that is no better than the empty background. Any content besides the sprite, such as noise or a
second object, lowers the fraction.

The score is a dot product of frame features and sprite features, so a single matrix multiplication
evaluates thousands of poses.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.scene import (
    CLASSIFIER_RESOLUTION,
    Floats,
    Scene,
    average_pool,
    expand_background,
)


def compute_frame_features(scene: Scene, side: int) -> Floats:
    """Compute frame features (F, side, side, 9) to match against the sprite features.

    The features are normalized by the foreground energy <D, D>. See `compute_sprite_features` for
    the sprite features.
    """
    scale = scene.energy[:, None, None, None] * (side / CLASSIFIER_RESOLUTION) ** 2
    difference = average_pool(scene.difference, side)
    background = expand_background(scene.backdrop)
    background = background.reshape(side, -1, *background.shape[1:]).mean(1)
    if background.shape[1] > 1:
        background = background.reshape(side, side, -1, 3).mean(2)
    background = np.broadcast_to(background, difference.shape)
    factors = [
        2 * difference,
        -2 * (difference * background).sum(-1, keepdims=True),
        -np.ones_like(difference[..., :1]),
        2 * background,
        -(background**2).sum(-1, keepdims=True),
    ]
    return np.asarray(np.concatenate(factors, -1) / scale, dtype=np.float32)


def compute_sprite_features(pictures: NDArray[np.uint8], side: int) -> Floats:
    """Compute the features (P, side * side * 9) of premultiplied sprites (P, H, W, 4)."""
    features = np.empty((len(pictures), side, side, 9), np.float32)
    for sprite, result in zip(pictures, features, strict=True):
        # NumPy is slow along a short last axis, so each channel becomes a plane.
        planes = sprite.transpose(2, 0, 1).astype(np.float32, order="C")
        small = average_pool(planes[..., None], side)[..., 0] / 255  # (4, N, N)
        color, opacity = small[:3], small[3:]
        square = (color**2).sum(0, keepdims=True)
        channels = np.concatenate([color, opacity, square, opacity * color, opacity**2])
        result[:] = channels.transpose(1, 2, 0)
    return features.reshape(len(pictures), -1)


def extract_windows(factors: Floats, centres: NDArray[np.float64], reach: int) -> Floats:
    """Extract shifted copies of the frames (F, N, N, C), one for each position in a V x V grid.

    The positions lie within `reach` pixels of `centres` (F, 2), which holds (y, x) coordinates as
    fractions of the frame size. The result has shape (F, V, V, N, N, C) with V = 2 * reach + 1.
    """
    size = factors.shape[1]
    padded = np.pad(factors, ((0, 0), (size, size), (size, size), (0, 0)))
    corners = to_pixel_coordinates(centres, size) + size - size // 2  # (F, 2)
    top, left = corners.T[..., None] + np.arange(-reach, reach + 1)  # (F, V) each
    views = np.lib.stride_tricks.sliding_window_view(padded, (size, size), (1, 2))
    frames = np.arange(len(factors))[:, None, None]
    return np.moveaxis(views[frames, top[:, :, None], left[:, None]], 3, -1)


def to_pixel_coordinates(centres: NDArray[np.float64], side: int) -> NDArray[np.int64]:
    """Convert fractional positions to pixel coordinates in a frame of `side` pixels."""
    return np.asarray(np.clip(np.rint(centres * side), 0, side), dtype=np.int64)
