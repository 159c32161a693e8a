"""Compare a generated video with the rendered `toys` clip that its prompts describe.

The classifier only decides which action fits a video best, so it accepts a two-headed cat. This
comparison does not, but it also rejects a correct action that is out of phase.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.toys.renderer import ActionSegment, compute_track, render_clip, render_scene

MAX_PIXEL_ERROR: Final = 0.4
"""The largest value of `measure_pixel_error` at which a video still looks right."""
_MAX_SHIFT: Final = 8
_MIN_DIFFERENCE: Final = 12
"""A pixel belongs to the character if it differs from the scene by more than this (of 255)."""
_MIN_PIXELS: Final = 200
"""Frames in which the character has mostly left the view are not compared."""
_WORST_FRAMES: Final = 4


def measure_pixel_error(
    frames: NDArray[np.uint8],
    character: str,
    acts: Sequence[ActionSegment],
    scene: str,
    night: bool,
) -> float:
    """Return the error of a video (F, H, W, 3): 0 for the rendered clip, about 1 for no character.

    A frame's error is the RMS difference over the rendered character's pixels, after the best shift
    of up to 8 pixels, divided by the RMS difference between the character and the scene. The result
    is the mean of the four worst frames, so that a bad half cannot hide behind a good one.
    """
    size = frames.shape[1]
    truth = render_clip(compute_track(character, acts, len(frames)), scene, night, size)
    background = render_scene(scene, night, size)
    errors = []
    for frame, target in zip(frames.astype(np.float32), truth.astype(np.float32), strict=True):
        rows, columns = np.nonzero(np.abs(target - background).max(axis=-1) > _MIN_DIFFERENCE)
        if len(rows) < _MIN_PIXELS:
            continue
        wanted = target[rows, columns]
        squared = min(
            np.square(frame[(rows + y) % size, (columns + x) % size] - wanted).mean()
            for y, x in product(range(-_MAX_SHIFT, _MAX_SHIFT + 1, 2), repeat=2)
        )
        errors.append(np.sqrt(squared / np.square(background[rows, columns] - wanted).mean()))
    return float(np.mean(sorted(errors)[-_WORST_FRAMES:])) if errors else 0.0
