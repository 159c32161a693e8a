"""Background estimation for videos of the sprites dataset."""

from __future__ import annotations

from functools import cached_property
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.scene import Floats, Scene, preprocess_frames
from demo_t2v.synthetic.sprites.renderer import BACKGROUNDS, render_background

_TOLERANCE: Final = 40 / 255


class SpriteScene(Scene):
    """A scene whose background is one of the gradients of the sprites dataset."""

    @cached_property
    def backdrop(self) -> Floats:
        """The background assumed to lie behind a matched sprite, with the same shape as `rows`.

        If the estimated background is tinted relative to the dataset's known gradient, it is
        unclear whether the tint affects the whole frame or only the background. As a compromise
        between these two cases, the estimated gradient is averaged with the known gradient.
        """
        if self.rows.ndim == 3:
            return self.rows
        known = render_background(self.background, len(self.rows))[:, 0] / 255
        return ((self.rows + known) / 2).astype(np.float32)


def estimate_scene(frames: NDArray[np.uint8]) -> Scene:
    """Downscale a uint8 RGB video (F, H, W, 3) and estimate its background."""
    pixels = preprocess_frames(frames)
    name, rows = fit_background(pixels)
    return SpriteScene(pixels, rows, name)


def fit_background(pixels: Floats) -> tuple[str, Floats]:
    """Estimate the background of `pixels` (F, N, N, 3) and return its name and row colors (N, 3).

    The closest known gradient serves as the initial estimate. A linear gradient is then fitted to
    the background pixels in each color channel, which allows for a slight color shift.
    """
    size = pixels.shape[1]
    known = {
        name: (render_background(name, size)[:, 0] / 255).astype(np.float32) for name in BACKGROUNDS
    }

    def is_close_to(rows: Floats, tolerance: float) -> NDArray[np.bool_]:
        return np.asarray(np.abs(pixels - rows[:, None]).max(-1) < tolerance)

    name = max(known, key=lambda n: int(is_close_to(known[n], _TOLERANCE).sum()))
    rows, height = known[name], np.linspace(-1, 1, size)
    shifts = (pixels - rows[:, None])[is_close_to(rows, _TOLERANCE)]  # (P, 3)
    if len(shifts):  # most of these pixels are background, so the median estimates the color shift
        rows = (rows + np.median(shifts, axis=0)).astype(np.float32)
    for _ in range(2):
        background = is_close_to(rows, _TOLERANCE / 2)  # (F, N, N)
        weight = background.sum((0, 2)).astype(np.float64)  # (N,)
        if np.count_nonzero(weight) < 2:
            break
        total = np.einsum("fyxc,fyx->yc", pixels, background)
        basis = np.stack([np.ones(size), height], 1)  # (N, 2)
        line = np.linalg.lstsq((basis.T * weight) @ basis, basis.T @ total, rcond=None)[0]
        rows = (basis @ line).astype(np.float32)
    return name, rows
