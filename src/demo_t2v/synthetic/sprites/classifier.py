"""Classifies the object and the motion of a `sprites` video by template matching."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache, cached_property
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.scene import Floats, Scene, preprocess_frames
from demo_t2v.synthetic.sprites.renderer import (
    BACKGROUNDS,
    MOTIONS,
    SPEEDS,
    Trajectory,
    render_background,
    sample_trajectory,
)
from demo_t2v.synthetic.sprites.tracker import ObjectMatch, find_objects

MIN_EXPLAINED: Final = 0.6
"""Minimum fraction of a frame's foreground that the matched sprite must explain.

Below this threshold, the object is not considered visible in the frame.
"""
MAX_RESIDUAL_RATIO: Final = 0.85
"""Maximum ratio of the best-matching object's residual to the second-best object's residual."""
MAX_ELLIPSE_LEAD: Final = 0.1
"""Maximum amount by which a solid ellipse may fit a frame better than the matched object does.

Beyond this margin, the frame is considered to show a shapeless blob.
"""
MIN_VISIBLE_FRAMES: Final = 0.8
"""Minimum fraction of the frames in which the object must be visible."""
TOLERANCE: Final = np.array([0.03, 0.03, 0.025])
"""The errors in x, y and size that each count as one unit of deviation.

All three are expressed as fractions of the frame size.
"""
EXPLAINED_TOLERANCE: Final = 0.05
"""Scale of the penalty for a motion whose rotation angles do not fit the video.

Forcing the object to follow those angles lowers the explained fraction of the foreground. A drop of
this size adds 1 to the squared error.
"""
MAX_DEVIATION: Final = 1.5
"""Maximum RMS deviation from a motion template at which a track still counts as that motion."""
_TOLERANCE: Final = 40 / 255


@dataclass(frozen=True)
class VideoClassification:
    """The classifier's result for a video. `thing` and `motion` are None if not recognized."""

    thing: str | None
    motion: str | None
    track: Trajectory
    """Trajectory of the best-matching object, even if the match is too weak to be recognized."""
    share: NDArray[np.float64]
    """Fraction (F,) of each frame's foreground explained by the match, in (-inf, 1]."""
    background: str
    deviation: float
    """Distance to the closest motion template in units of `TOLERANCE`.

    The distance is infinite if no object is recognized.
    """


def classify_video(frames: NDArray[np.uint8]) -> VideoClassification:
    """Recognize the object, motion and background of a uint8 RGB video (F, H, W, 3).

    The video may have any length, and is compared with motion templates of the same length. Raises
    EvaluationError if the video has an invalid shape or is smaller than 32x32.
    """
    scene = estimate_scene(frames)
    match, runner_up = find_objects(scene)
    track, share = match.fitted_path
    visible = share >= MIN_EXPLAINED
    visible &= 1 - share <= MAX_RESIDUAL_RATIO * (1 - runner_up.fitted_path[1])
    visible &= share >= scene.ellipse_fraction - MAX_ELLIPSE_LEAD
    recognized = bool(visible.mean() >= MIN_VISIBLE_FRAMES)
    motion, deviation = classify_motion(match, visible) if recognized else (None, np.inf)
    object_name = match.thing if recognized else None
    return VideoClassification(object_name, motion, track, share, scene.background, deviation)


def classify_motion(match: ObjectMatch, visible: NDArray[np.bool_]) -> tuple[str | None, float]:
    """Return the motion that best matches the object's visible path, and the matching error.

    The start position and size are ignored. Angles are not compared directly, because a spinning
    ball looks the same as a stationary one. Instead, the object is matched again using each
    motion's angles, and the motion is penalized by the resulting drop in the explained fraction of
    the foreground.
    """
    weight = visible / visible.sum()
    _, free_share = match.best_path
    choices = []
    for angles, templates in _build_motion_templates(len(visible)):
        track, share = match.find_path_near_angles(np.array(angles))
        loss = free_share - share
        choices += [
            (_compute_deviation(track, template, loss, weight), motion, template, track)
            for motion, template in templates
        ]
    _, motion, template, track = min(choices, key=lambda choice: choice[0])
    track, share = match.fit(track)  # refine the track of the motion that the grid search chose
    _, free_share = match.fitted_path
    deviation = _compute_deviation(track, template, free_share - share, weight)
    return (motion if deviation <= MAX_DEVIATION else None), deviation


def _compute_deviation(
    track: Trajectory,
    shape: NDArray[np.float64],
    loss: NDArray[np.float64],
    weight: NDArray[np.float64],
) -> float:
    """Compute the weighted RMS distance between a track and a motion's path (F, 3)."""
    offset = (_stack_positions(track) - shape) / TOLERANCE  # (F, 3)
    offset = offset - weight @ offset
    lost = np.clip(loss, 0, None) / EXPLAINED_TOLERANCE
    return float(np.sqrt(weight @ ((offset**2).sum(1) + lost)))


_MotionPaths = list[tuple[str, NDArray[np.float64]]]


@cache
def _build_motion_templates(frames: int) -> tuple[tuple[tuple[float, ...], _MotionPaths], ...]:
    """Return the paths (F, 3) of all motions at all speeds, grouped by angle sequence (F,)."""
    groups: dict[tuple[float, ...], _MotionPaths] = {}
    for motion in MOTIONS:
        for speed in SPEEDS:
            path = sample_trajectory(motion, speed, np.random.default_rng(0), frames)
            groups.setdefault(tuple(path.angle), []).append((motion, _stack_positions(path)))
    return tuple(groups.items())


def _stack_positions(path: Trajectory) -> NDArray[np.float64]:
    return np.stack([path.x, path.y, path.size], 1)  # (F, 3)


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
