"""Separates a video's foreground from its background without relying on the sprite sheet."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache, cached_property
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.core.errors import EvaluationError

Floats = NDArray[np.float32]

CLASSIFIER_RESOLUTION: Final = 32
"""Resolution in pixels to which videos are downscaled for classification."""


@dataclass(frozen=True)
class Scene:
    """A video of F frames of NxN pixels together with its background. Colors are in [0, 1]."""

    pixels: Floats
    """The video frames, of shape (F, N, N, 3)."""
    rows: Floats
    """Estimated background, either one color per row (N, 3) or an image (N, N, 3)."""
    background: str
    """Name of the closest known background."""

    @cached_property
    def difference(self) -> Floats:
        """The difference D = I - B between the frames and the background, (F, N, N, 3)."""
        return self.pixels - expand_background(self.rows)

    @cached_property
    def backdrop(self) -> Floats:
        """The background assumed to lie behind a matched sprite, with the same shape as `rows`."""
        return self.rows

    @cached_property
    def energy(self) -> NDArray[np.float64]:
        """The foreground energy <D, D> of each frame minus the estimated noise, (F,)."""
        squares = (self.difference.astype(np.float64) ** 2).sum(-1).reshape(len(self.pixels), -1)
        noise = 1.27 * np.median(squares, axis=1) * squares.shape[1]  # mean of chi2(3) / its median
        total = squares.sum(1)
        return np.asarray(np.maximum(total - noise, total / 2) + 1e-3)

    @cached_property
    def opacity(self) -> Floats:
        """Estimated foreground opacity (F, N, N), unnormalized and strictly positive."""
        distance = np.abs(self.difference).max(-1)
        return np.asarray(np.clip(np.minimum(distance, 0.3) - 0.06, 1e-6, None), dtype=np.float32)

    @cached_property
    def centers(self) -> NDArray[np.float64]:
        """Foreground centroids (F, 2) as (y, x), in fractions of the frame size."""
        mass, coords = self.opacity, _get_pixel_centers(self.opacity.shape[1])
        total = mass.sum((1, 2))
        return np.stack([mass.sum(2) @ coords / total, mass.sum(1) @ coords / total], 1)

    @cached_property
    def ellipse_fraction(self) -> NDArray[np.float64]:
        """The fraction (F,) of the foreground energy <D, D> explained by a fitted solid ellipse."""
        mass, coords = self.opacity, _get_pixel_centers(self.opacity.shape[1])
        y, x = (coords - self.centers[:, axis, None] for axis in (0, 1))  # (F, N) each
        total = mass.sum((1, 2))
        xx, yy = (
            np.einsum("fyx,fx->f", mass, x**2) / total,
            np.einsum("fyx,fy->f", mass, y**2) / total,
        )
        xy = np.einsum("fyx,fy,fx->f", mass, y, x) / total
        xx, yy, xy = (moment[:, None, None] for moment in (xx, yy, xy))
        y, x = y[:, :, None], x[:, None, :]
        distance = (yy * x**2 - 2 * xy * x * y + xx * y**2) / (xx * yy - xy**2)  # 4 on the ellipse
        fractions = []
        for edge in (2.5, 3.2, 4.0, 5.0):
            mask = np.clip(3 - 3 * distance / edge + 0.5, 0, 1)  # (F, N, N)
            color = np.einsum("fyx,fyxc->fc", mask, self.difference)
            fractions.append((color**2).sum(1) / ((mask**2).sum((1, 2)) + 1e-6) / self.energy)
        return np.asarray(np.max(fractions, axis=0))


def expand_background(rows: Floats) -> Floats:
    """Reshape row colors (N, 3) to (N, 1, 3). An image (N, N, 3) is returned unchanged."""
    return rows[:, None] if rows.ndim == 2 else rows


def preprocess_frames(frames: NDArray[np.uint8]) -> Floats:
    """Center-crop and downscale a uint8 RGB video (F, H, W, 3) to (F, N, N, 3) in [0, 1].

    Raises EvaluationError if the shape or dtype is invalid or the frames are too small.
    """
    count, height, width, channels = frames.shape if frames.ndim == 4 else (0, 0, 0, 0)
    if (
        not count
        or min(height, width) < CLASSIFIER_RESOLUTION
        or channels != 3
        or frames.dtype != np.uint8
    ):
        raise EvaluationError(
            f"Cannot classify a video of shape {frames.shape} and type {frames.dtype}. "
            f"Expected uint8 RGB frames (F, H, W, 3) with H and W of at least "
            f"{CLASSIFIER_RESOLUTION}."
        )
    return np.stack([_crop_and_resize(frame) for frame in frames])


def _crop_and_resize(frame: NDArray[np.uint8]) -> Floats:
    """Center-crop a frame (H, W, 3) and area-resample it to (N, N, 3) in [0, 1]."""
    size = min(frame.shape[:2])
    top, left = ((length - size) // 2 for length in frame.shape[:2])
    crop = frame[top : top + size, left : left + size].astype(np.float64)
    weights = compute_area_weights(size, CLASSIFIER_RESOLUTION)
    rows = np.tensordot(weights, crop, 1)  # (SIDE, W, 3)
    columns = np.tensordot(weights, rows, (1, 1))  # (x, y, 3)
    return (columns.swapaxes(0, 1) / 255).astype(np.float32)


@cache
def compute_area_weights(length: int, cells: int) -> NDArray[np.float64]:
    """Return the matrix (cells, length) that averages `length` pixels into `cells` equal bins."""
    edges = np.arange(cells + 1) * (length / cells)
    pixels = np.arange(length)
    overlap = np.minimum(edges[1:, None], pixels + 1) - np.maximum(edges[:-1, None], pixels)
    return np.asarray(np.clip(overlap, 0, None) * (cells / length))


def average_pool(pixels: NDArray[np.float32], side: int) -> Floats:
    """Average-pool (F, H, W, C) to (F, side, side, C). `side` must divide H and W.

    For integer-valued pixels the result is independent of the order of summation.
    """
    block_height, block_width = (length // side for length in pixels.shape[1:3])
    blocks = [
        pixels[:, row::block_height, column::block_width]
        for row in range(block_height)
        for column in range(block_width)
    ]
    total = blocks[0].copy()
    for block in blocks[1:]:
        total += block
    return np.asarray(total / len(blocks), dtype=np.float32)


def _get_pixel_centers(side: int) -> NDArray[np.float64]:
    return (np.arange(side) + 0.5) / side
