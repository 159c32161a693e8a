"""Motion similarity: how alike two clips move, whatever they show.

This is our own measure, which `benchmarks/motion_similarity.py` validates. It correlates histograms
of optical flow that are pooled over time, so the clips do not have to be aligned.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.data.clips.whole_clips import Frames
from demo_t2v.losses.optical_flow import resize, warp
from demo_t2v.visualization.normalized_flow import estimate_flow

VERSION: Final = 1
"""Version recorded in evaluation results. Increment it whenever the scores change."""
MAX_FRAMES: Final = 16
"""A longer clip is subsampled to this many evenly spaced frames."""
MIN_FRAMES: Final = 3
"""Frames needed for two consecutive flow fields."""
_SHORTER_SIDE: Final = 64
_MAX_LONGER_SIDE: Final = 512
_DIRECTIONS: Final = 8
_MIN_FLOW: Final = 0.25
"""Pixels per frame, after resizing, below which flow counts as noise."""


@dataclass(frozen=True)
class MotionDescriptor:
    """A summary of a clip's motion."""

    histogram: NDArray[np.float64]
    """Bins (256,) for direction, next direction and quadrant, with mean 0 and length 1 or 0."""
    speed: float
    """The speed of the moving pixels, in frame sizes per second. 0 for a static clip."""


def describe_motion(frames: Iterable[Frames], fps: float) -> MotionDescriptor:
    """Summarize the motion in `MIN_FRAMES` to `MAX_FRAMES` RGB frames (H, W, 3)."""
    video = torch.cat([_resize_frame(frame) for frame in frames])
    flow = estimate_flow(video[:-1], video[1:])
    magnitude = torch.hypot(flow[:, 0], flow[:, 1])
    is_moving = magnitude > _MIN_FLOW
    flow, magnitude = flow * is_moving[:, None], magnitude * is_moving
    if not is_moving.any():
        return MotionDescriptor(np.zeros(4 * _DIRECTIONS**2), 0.0)

    votes = _bin_directions(flow) * magnitude[:, None]
    next_votes = warp(votes[1:], flow[:-1])  # read where each pixel has moved to
    transitions = torch.einsum("fahw,fbhw->abhw", votes[:-1], next_votes)
    counts = torch.einsum("abhw,hwq->abq", transitions, _assign_quadrants(magnitude.sum(dim=0)))
    # The root keeps the largest bins from dominating. Centering gives the flat histogram of noise
    # a similarity of 0.
    roots = counts.flatten().double().sqrt()
    histogram = F.normalize(roots - roots.mean(), dim=0)
    pixels_per_frame = float(magnitude.square().sum() / magnitude.sum())
    return MotionDescriptor(histogram.numpy(), pixels_per_frame * fps / _SHORTER_SIDE)


def compare_motion(one: MotionDescriptor, other: MotionDescriptor) -> float:
    """Return the histograms' correlation, scaled by the square root of the ratio of the speeds.

    The result is in [-1, 1]. It is 1 for the same motion, and 0 if either clip is static.
    """
    slow, fast = sorted((one.speed, other.speed))
    if slow == 0:
        return 0.0
    return float(one.histogram @ other.histogram) * math.sqrt(slow / fast)


def _resize_frame(frame: Frames) -> Tensor:
    """Convert a frame (H, W, 3) to a small image (1, 3, h, w) in [-1, 1]."""
    scale = _SHORTER_SIDE / min(frame.shape[:2])
    height, width = (min(round(side * scale), _MAX_LONGER_SIDE) for side in frame.shape[:2])
    image = torch.from_numpy(frame.astype(np.float32)).permute(2, 0, 1)[None] / 127.5 - 1
    return resize(image, (height, width))


def _bin_directions(flow: Tensor) -> Tensor:
    """Split each vector of a flow (F, 2, H, W) between its two nearest directions: (F, 8, H, W)."""
    position = torch.atan2(flow[:, 1], flow[:, 0]) * _DIRECTIONS / (2 * math.pi)
    offset = (position[:, None] - torch.arange(_DIRECTIONS)[:, None, None]) % _DIRECTIONS
    distance = torch.minimum(offset, _DIRECTIONS - offset)
    return (1 - distance).clamp(min=0)


def _assign_quadrants(amount: Tensor) -> Tensor:
    """Return each pixel's one-hot quadrant (H, W, 4) around the center of `amount` (H, W)."""
    height, width = amount.shape
    y, x = torch.arange(height)[:, None], torch.arange(width)
    is_below = y > (y * amount).sum() / amount.sum()
    is_right = x > (x * amount).sum() / amount.sum()
    return F.one_hot(2 * is_below + is_right, 4).float()
