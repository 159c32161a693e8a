"""Classifies the object and the motion of a `sprites` video by template matching."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Final

import numpy as np
from numpy.typing import NDArray

from demo_t2v.synthetic.sprites.background import estimate_scene
from demo_t2v.synthetic.sprites.renderer import MOTIONS, SPEEDS, Trajectory, sample_trajectory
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
