"""Template matching: how much of a frame a picture in a pose explains.

A frame I of a picture with premultiplied colours P and opacity a on a background B is I = B + S
with S = P - a B. With D = I - B, a pose explains the share (2<D, S> - <S, S>) / <D, D> of the
frame: 1 for an exact match, 0 for a match no better than the background. Anything else in the frame
(a second thing, noise) lowers it. The sum over pixels is linear in features of the frame and of the
picture, so one matrix product tries thousands of poses.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.scene import SIDE, Floats, Scene, as_picture, shrink


def frame_factors(scene: Scene, side: int) -> Floats:
    """A frame's factors of the `picture_features`, over <D, D>: (F, N, N, 9) with N = `side`."""
    scale = scene.energy[:, None, None, None] * (side / SIDE) ** 2
    difference = shrink(scene.difference, side)
    background = as_picture(scene.backdrop)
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


def picture_features(pictures: NDArray[np.uint8], side: int) -> Floats:
    """Features of pictures (P, H, W, 4) with premultiplied alpha: (P, N * N * 9), N = `side`."""
    small = shrink(pictures.astype(np.float32), side) / 255  # (P, N, N, 4)
    colour, opacity = small[..., :3], small[..., 3:]
    square = (colour**2).sum(-1, keepdims=True)
    features = [colour, opacity, square, opacity * colour, opacity**2]
    return np.concatenate(features, -1).reshape(len(small), -1)


def windows_about(factors: Floats, centres: NDArray[np.float64], reach: int) -> Floats:
    """Frames (F, N, N, C) with each of V x V pixels about a centre in the middle.

    `centres` (F, 2) are y and x in frame sides, V = 2 `reach` + 1: (F, V, V, N, N, C).
    """
    side = factors.shape[1]
    padded = np.pad(factors, ((0, 0), (side, side), (side, side), (0, 0)))
    corners = nearest_pixel(centres, side) + side - side // 2  # (F, 2)
    top, left = corners.T[..., None] + np.arange(-reach, reach + 1)  # (F, V) each
    views = np.lib.stride_tricks.sliding_window_view(padded, (side, side), (1, 2))
    frames = np.arange(len(factors))[:, None, None]
    return np.moveaxis(views[frames, top[:, :, None], left[:, None]], 3, -1)


def nearest_pixel(centres: NDArray[np.float64], side: int) -> NDArray[np.int64]:
    """Positions in frame sides as pixels of a frame of `side` pixels."""
    return np.asarray(np.clip(np.rint(centres * side), 0, side), dtype=np.int64)
