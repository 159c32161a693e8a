"""The optical flow estimator of the metrics and figures, which ignores lighting and blotches.

It runs coarse-to-fine Lucas-Kanade (IJCAI 1981) on locally normalized frames, and keeps only the
flow that explains the difference between the frames. Training uses the differentiable estimator in
`losses/optical_flow.py`, which also defines the flow's conventions.
"""

from __future__ import annotations

import math
from typing import Final

import torch
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.losses.optical_flow import MIN_PYRAMID_SIZE, resize, resize_flow, warp

VERSION: Final = 3
"""Version recorded in evaluation results. Increment it whenever the estimated flow changes."""
_WINDOW: Final = 7
_ITERATIONS: Final = 2  # per pyramid level
_SMOOTHNESS: Final = 2e-2
"""Weight that pulls each flow vector toward the mean of its neighbors."""
_OUTLIER_PENALTY: Final = 4.0
"""Scale of the Cauchy weights, which discount pixels that have no match in the other frame."""
_MIN_VARIANCE: Final = 1e-4
"""Added to the local variance, so that normalization does not amplify noise in flat regions."""
_SEARCH_SIZES: Final = range(24, 48)
"""Block matching runs on the pyramid level whose shorter side is in this range."""
_SEARCH_RADIUS: Final = 4
_BLOCK_SIZE: Final = 5
_SEARCH_MARGIN: Final = 0.1
"""A block match replaces the flow if it halves the error with this much to spare."""
_MIN_IMPROVEMENT: Final = 2e-5
"""A pixel moves only if its flow lowers the squared matching error by at least this much."""
_NOISE_FACTOR: Final = 6.0
"""The improvement must also exceed this multiple of the noise, the error's lower quartile."""
_FAINT_FRACTION: Final = 0.003
"""Changes below this fraction of a frame's largest change are artifacts around a moving object."""
_MIN_CAMERA_AREA: Final = 0.5
"""A motion is the camera's if its pixels span this fraction of the frame."""
_RESIDUAL_WINDOW: Final = 9
"""Larger than `_WINDOW`, so that one flow vector cannot fit the whole window by chance."""
_MIN_GAIN: Final = 1.5
"""A pixel's flow must lower its residual by this multiple of the frame's median residual."""
_MIN_EXPLAINED: Final = 0.2
"""Flow that explains this fraction of the difference between two frames is motion."""
_CHANCE_FACTOR: Final = 4.0
"""Matching blotches by chance lowers a residual by up to this multiple of the typical residual."""
_OBJECT_RADIUS: Final = 12
"""Distance from a clear match, in pixels of the finest level, within which weaker ones count."""
_MIN_CAMERA_GAIN: Final = 0.15
"""The camera's motion has only six parameters, and needs this fraction of a clear gain."""
_REVERSAL_FACTOR: Final = 1.3
"""A pixel supports the camera's motion if the opposite motion has this multiple of its residual."""
_MIN_RESIDUAL: Final = 1e-5
"""Differences between residuals below this value come from rounding to 8 bits."""
_MAX_GAP: Final = 1 / 3
"""Widest flat region inside a moving object, as a fraction of the frame's shorter side."""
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
    size = flow.shape[2], flow.shape[3]
    colors = _equalize_contrast(resize(first, size), resize(second, size))
    return resize_flow(_fill_background(pyramid[-1], colors, flow), (height, width))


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
    centered = images - _blur(images)
    return centered * (_blur(centered.square()) + _MIN_VARIANCE).rsqrt()


def _equalize_contrast(first: Tensor, second: Tensor) -> Tensor:
    """Stack frames (N, 3, H, W) as pairs (2, N, 3, H, W) of equal brightness and contrast."""
    colors = torch.stack([first, second])
    colors = colors - colors.mean(dim=(3, 4), keepdim=True)
    contrast = colors.square().mean(dim=(2, 3, 4), keepdim=True).sqrt()
    return colors * (contrast.mean(dim=0) / (contrast + _MIN_VARIANCE))


def _search_blocks(pair: Tensor, flow: Tensor) -> Tensor:
    """Find small, fast objects by block matching, because they vanish on the coarser levels."""
    first, second = pair[:, :1], pair[:, 1:]
    size = 2 * _SEARCH_RADIUS + 1
    shifted = F.unfold(second, size, padding=_SEARCH_RADIUS).view(len(pair), -1, *pair.shape[2:])
    error, index = _blur((first - shifted).square(), _BLOCK_SIZE).min(dim=1, keepdim=True)
    match = torch.cat([index % size, index // size], dim=1) - _SEARCH_RADIUS
    difference = (first - warp(second, flow)) * _is_inside_frame(flow)[:, None]
    is_better = 2 * error + _SEARCH_MARGIN < _blur(difference.square(), _BLOCK_SIZE)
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
    xx, xy, yy, rhs_x, rhs_y = _blur(torch.stack(terms, dim=1)).unbind(1)
    solution = torch.stack([yy * rhs_x - xy * rhs_y, xx * rhs_y - xy * rhs_x], dim=1)
    return solution / (xx * yy - xy * xy)[:, None]


def _is_inside_frame(flow: Tensor) -> Tensor:
    """Return a mask (N, H, W) of the pixels that the flow (N, 2, H, W) keeps inside the frame."""
    height, width = flow.shape[2:]
    x = flow[:, 0] + torch.arange(width, device=flow.device)
    y = flow[:, 1] + torch.arange(height, device=flow.device)[:, None]
    return (x > -0.5) & (x < width - 0.5) & (y > -0.5) & (y < height - 0.5)


def _fill_background(pair: Tensor, colors: Tensor, flow: Tensor) -> Tensor:
    """Assign the camera's motion to the pixels that show no motion of their own.

    Any flow matches a flat region, so the pyramid spreads an object's motion far into a plain
    background. It also matches blotches that change in every frame, by chance. `pair` holds the
    gray frames (N, 2, H, W), and `colors` the result of `_equalize_contrast`.
    """
    error = _compute_matching_error(pair, flow)
    noise = _estimate_quantile(error, 0.25)
    static_error = _compute_matching_error(pair, torch.zeros_like(flow))
    # Only texture can show motion. Otherwise, a black frame would match any flat region.
    static_error = static_error.minimum(4 * _compute_local_variance(pair[:, :1]))
    max_error = static_error - _MIN_IMPROVEMENT - _NOISE_FACTOR * noise
    difference, residual = _compute_residual(colors), _compute_residual(colors, flow)
    typical = _estimate_quantile(residual, 0.5)
    camera = _fit_camera_motion(flow)
    follows_camera = _compute_matching_error(pair, camera) < max_error
    camera = camera * _is_camera_moving(colors, camera, follows_camera, difference, typical)
    faint = _FAINT_FRACTION * static_error.amax(dim=(2, 3), keepdim=True)
    is_matched = (error < max_error - faint) & (difference - residual > _MIN_GAIN * typical)
    is_moving = _drop_chance_matches(is_matched, difference, residual)
    return torch.where(_close_gaps(is_moving), flow, camera)


def _compute_residual(colors: Tensor, flow: Tensor | None = None) -> Tensor:
    """Return the local squared difference (N, 1, H, W) that remains after warping by `flow`.

    The local brightness is removed, so that large blotches hide no motion. The flow was fitted to
    the luma, so the colors check it independently.
    """
    first, second = colors
    difference = first - (second if flow is None else warp(second, flow))
    detail = difference - _blur(difference)
    return _blur(detail.square().mean(dim=1, keepdim=True), _RESIDUAL_WINDOW)


def _drop_chance_matches(is_matched: Tensor, difference: Tensor, residual: Tensor) -> Tensor:
    """Keep the matches (N, 1, H, W) of a pair if they explain enough of its difference.

    In other pairs, keep those near a clear match, such as a small object among blotches.
    `difference` and `residual` are the residuals without and with the flow.
    """
    gain = (difference - residual) * is_matched
    is_explained = _average(gain) > _MIN_EXPLAINED * _average(difference)
    # Unlike the median, the mean also reflects blotches that cover only a part of the frame.
    is_clear = gain > residual + _CHANCE_FACTOR * _average(residual)
    is_near = _dilate(F.pad(is_clear, (_OBJECT_RADIUS,) * 4), 2 * _OBJECT_RADIUS + 1)
    return is_matched & (is_explained | is_near)


def _is_camera_moving(
    colors: Tensor, camera: Tensor, is_matched: Tensor, difference: Tensor, typical: Tensor
) -> Tensor:
    """Return whether the camera's flow holds at edges all over a frame, or for most of its pixels.

    The result is (N, 1, 1, 1). `difference` is the residual without flow, and `typical` is the
    median residual of the estimated flow.
    """
    residual = _compute_residual(colors, camera)
    is_clear = difference - residual > _MIN_CAMERA_GAIN * (residual + _CHANCE_FACTOR * typical)
    # Any warp lowers the residual of noise by blurring it, but the opposite warp blurs as much.
    opposite = _compute_residual(colors, -camera)
    agrees = (residual < difference) & (_REVERSAL_FACTOR * residual + _MIN_RESIDUAL < opposite)
    is_wide = _measure_extent(is_matched & is_clear) > _MIN_CAMERA_AREA
    return is_wide | (_average(agrees.float()) > _MIN_CAMERA_AREA)


def _average(images: Tensor) -> Tensor:
    return images.mean(dim=(2, 3), keepdim=True)


def _fit_camera_motion(flow: Tensor) -> Tensor:
    """Fit an affine flow (N, 2, H, W), such as a pan or zoom. Medians ignore moving objects."""
    camera = torch.zeros_like(flow)
    for dim, shape in ((2, (-1, 1)), (3, (1, -1))):
        length = flow.shape[dim]
        if gap := length // 4:
            rise = flow.narrow(dim, gap, length - gap) - flow.narrow(dim, 0, length - gap)
            slope = _estimate_quantile(rise, 0.5) / gap
            camera += slope * torch.arange(length, device=flow.device).view(shape)
    return camera + _estimate_quantile(flow - camera, 0.5)


def _estimate_quantile(images: Tensor, fraction: float) -> Tensor:
    """Estimate a quantile (N, C, 1, 1) of images (N, C, H, W) from every third row and column."""
    samples = images[..., ::3, ::3].flatten(2)
    count = math.ceil(fraction * samples.shape[2])
    return samples.topk(count, largest=False, sorted=False).values.amax(dim=2)[..., None, None]


def _measure_extent(mask: Tensor) -> Tensor:
    """Multiply the fractions of rows and of columns that a mask touches. Returns (N, 1, 1, 1)."""
    rows = mask.any(dim=3, keepdim=True).float().mean(dim=2, keepdim=True)
    columns = mask.any(dim=2, keepdim=True).float().mean(dim=3, keepdim=True)
    return rows * columns


def _compute_matching_error(pair: Tensor, flow: Tensor) -> Tensor:
    """Return the local variance (N, 1, H, W) of the difference that remains after warping."""
    return _compute_local_variance(pair[:, :1] - warp(pair[:, 1:], flow))


def _compute_local_variance(images: Tensor) -> Tensor:
    return _blur(images.square(), 3) - _blur(images, 3).square()


def _close_gaps(mask: Tensor) -> Tensor:
    """Fill the gaps in a mask (N, 1, H, W) by morphological closing."""
    size = 1 + int(_MAX_GAP * min(mask.shape[2:]))
    dilated = _dilate(F.pad(mask, (size,) * 4), size)
    # Erode one more pixel on each side, which the 3x3 window of the matching error added.
    return ~_dilate(~dilated, size + 2)


def _dilate(mask: Tensor, size: int) -> Tensor:
    """Return whether each window of `size` x `size` pixels contains True, without padding."""
    covered = 1
    while step := min(covered, size - covered):  # doubling is much faster than max pooling
        mask = mask[..., step:] | mask[..., :-step]
        mask = mask[..., step:, :] | mask[..., :-step, :]
        covered += step
    return mask


def _blur(images: Tensor, size: int = _WINDOW) -> Tensor:
    """Apply a box filter to images (N, C, H, W)."""
    # Sums of shifted views are faster than convolutions on a CPU, and never use TF32 on a GPU.
    images = F.pad(images, (size // 2,) * 4, mode="replicate")
    for dim in (2, 3):
        first, second, *others = images.unfold(dim, size, 1).unbind(-1)
        images = first + second
        for shifted in others:
            images += shifted
    return images / size**2
