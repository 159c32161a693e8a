"""The optical flow estimator of the metrics and figures, which ignores lighting and blotches.

It runs coarse-to-fine Lucas-Kanade (IJCAI 1981) on locally normalized frames, and keeps the flow
of the regions that `moving_regions.py` finds. Training uses the differentiable estimator in
`losses/optical_flow.py`, which also defines the flow's conventions.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.losses.optical_flow import MIN_PYRAMID_SIZE, resize, resize_flow, warp
from demo_t2v.visualization.image_filters import MIN_VARIANCE, blur
from demo_t2v.visualization.moving_regions import fill_background

VERSION: Final = 4
"""Version recorded in evaluation results. Increment it whenever the estimated flow changes, and
describe the former version in `evaluation/upgrades.py`."""
_ITERATIONS: Final = 2  # per pyramid level
_SMOOTHNESS: Final = 2e-2
"""Weight that pulls each flow vector toward the mean of its neighbors."""
_OUTLIER_PENALTY: Final = 4.0
"""Scale of the Cauchy weights, which discount pixels that have no match in the other frame."""
_SEARCH_SIZES: Final = range(24, 48)
"""Block matching runs on the pyramid level whose shorter side is in this range."""
_SEARCH_RADIUS: Final = 4
_BLOCK_SIZE: Final = 5
_SEARCH_MARGIN: Final = 0.1
"""A block match replaces the flow if it halves the error with this much to spare."""
_DOWNSAMPLE_SIZES: Final = (128, 1280, 2560)
"""Frames are halved before matching once for each size here that their shorter side reaches."""


@torch.no_grad()
def estimate_flow(first: Tensor, second: Tensor) -> Tensor:
    """Estimate the flow (N, 2, H, W) between two batches of RGB frames (N, 3, H, W) in [-1, 1]."""
    height, width = first.shape[2:]
    pyramid = _build_pyramid(torch.stack([_to_luma(first), _to_luma(second)], dim=1))
    flow = torch.zeros_like(pyramid[0])
    for pair in pyramid:
        flow = resize_flow(flow, (pair.shape[2], pair.shape[3]))
        normalized = _normalize(pair)
        for _ in range(_ITERATIONS):
            flow = _refine(normalized, flow)
        if min(pair.shape[2:]) in _SEARCH_SIZES:
            flow = _search_blocks(normalized, flow)
    return resize_flow(fill_background(first, second, pyramid[-1], flow), (height, width))


def _to_luma(frames: Tensor) -> Tensor:
    """Convert RGB frames (N, 3, H, W) to BT.601 luma (N, H, W)."""
    red, green, blue = frames.unbind(1)
    return 0.299 * red + 0.587 * green + 0.114 * blue


def _build_pyramid(pair: Tensor) -> list[Tensor]:
    """Return the levels to match for pairs of gray frames (N, 2, H, W), from coarse to fine."""
    levels = [pair]
    # Halve repeatedly, because CUDA cannot shrink an image more than about 90 times in one step.
    while min(levels[-1].shape[2:]) >= 2 * MIN_PYRAMID_SIZE:
        height, width = levels[-1].shape[2:]
        levels.append(resize(levels[-1], ((height + 1) // 2, (width + 1) // 2)))
    skipped = sum(min(pair.shape[2:]) >= size for size in _DOWNSAMPLE_SIZES)
    return levels[skipped:][::-1]


def _normalize(images: Tensor) -> Tensor:
    """Remove the local brightness and contrast of images (N, C, H, W)."""
    centered = images - blur(images)
    return centered * (blur(centered.square()) + MIN_VARIANCE).rsqrt()


def _search_blocks(pair: Tensor, flow: Tensor) -> Tensor:
    """Find small, fast objects by block matching, because they vanish on the coarser levels."""
    first, second = pair[:, :1], pair[:, 1:]
    size = 2 * _SEARCH_RADIUS + 1
    shifted = F.unfold(second, size, padding=_SEARCH_RADIUS).view(len(pair), -1, *pair.shape[2:])
    error, index = blur((first - shifted).square(), _BLOCK_SIZE).min(dim=1, keepdim=True)
    match = torch.cat([index % size, index // size], dim=1) - _SEARCH_RADIUS
    difference = (first - warp(second, flow)) * _is_inside_frame(flow)[:, None]
    is_better = 2 * error + _SEARCH_MARGIN < blur(difference.square(), _BLOCK_SIZE)
    return torch.where(is_better, match.to(flow.dtype), flow)


def _refine(pair: Tensor, flow: Tensor) -> Tensor:
    """Run one Lucas-Kanade iteration on pairs of normalized frames (N, 2, H, W)."""
    first = pair[:, 0]
    warped = warp(pair[:, 1:], flow)[:, 0]
    padded = F.pad((first + warped) / 2, (1, 1, 1, 1), mode="replicate")
    x = (padded[:, 1:-1, 2:] - padded[:, 1:-1, :-2]) / 2
    y = (padded[:, 2:, 1:-1] - padded[:, :-2, 1:-1]) / 2
    error = first - warped
    weight = _is_inside_frame(flow) / (1 + _OUTLIER_PENALTY * error.square())
    # Solve for the whole flow. Summing updates would accumulate noise from pixel to pixel.
    target = error + x * flow[:, 0] + y * flow[:, 1]
    weighted_x, weighted_y = weight * x, weight * y
    terms = [
        weighted_x * x + _SMOOTHNESS,
        weighted_x * y,
        weighted_y * y + _SMOOTHNESS,
        weighted_x * target + _SMOOTHNESS * flow[:, 0],
        weighted_y * target + _SMOOTHNESS * flow[:, 1],
    ]
    xx, xy, yy, rhs_x, rhs_y = blur(torch.stack(terms, dim=1)).unbind(1)
    solution = torch.stack([yy * rhs_x - xy * rhs_y, xx * rhs_y - xy * rhs_x], dim=1)
    return solution / (xx * yy - xy * xy)[:, None]


def _is_inside_frame(flow: Tensor) -> Tensor:
    """Return a mask (N, H, W) of the pixels that the flow (N, 2, H, W) keeps inside the frame."""
    height, width = flow.shape[2:]
    x = flow[:, 0] + torch.arange(width, device=flow.device)
    y = flow[:, 1] + torch.arange(height, device=flow.device)[:, None]
    return (x > -0.5) & (x < width - 0.5) & (y > -0.5) & (y < height - 0.5)
