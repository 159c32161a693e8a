"""Decide which pixels of an estimated flow move, and give the others the camera's motion.

Any flow matches a flat region, so a pyramid spreads an object's motion far into a plain background.
It also matches blotches that change in every frame, by chance. A pixel therefore keeps its flow
only with one of two kinds of evidence:

- A *match*: the flow explains the difference between the frames.
- A *jump*: an object moved too far or changed its shape too much for a close match, but its edges
  and colors left their place. Blotches leave the scene beneath them in place.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.losses.optical_flow import resize, warp
from demo_t2v.visualization.image_filters import (
    MIN_VARIANCE,
    average,
    blur,
    dilate,
    estimate_quantile,
)

_MIN_IMPROVEMENT: Final = 2e-5
"""A pixel moves only if its flow lowers the squared matching error by at least this much."""
_NOISE_FACTOR: Final = 6.0
"""The improvement must also exceed this multiple of the noise, the error's lower quartile."""
_FAINT_FRACTION: Final = 0.003
"""Changes below this fraction of a frame's largest change are artifacts around a moving object."""
_MIN_CAMERA_AREA: Final = 0.5
"""A motion is the camera's if its pixels span this fraction of the frame."""
_RESIDUAL_WINDOW: Final = 9
"""Larger than `WINDOW`, so that one flow vector cannot fit the whole window by chance."""
_MIN_GAIN: Final = 1.5
"""A pixel's flow must lower its residual by this multiple of the frame's median residual."""
_MIN_EXPLAINED: Final = 0.2
"""Matches or jumps that explain this fraction of the difference between two frames are motion."""
_CHANCE_FACTOR: Final = 4.0
"""Matching blotches by chance lowers a residual by up to this multiple of the typical residual."""
_MIN_EDGE: Final = 0.1
"""The edge of a jumping object changes the detail by this fraction of the frames' variance."""
_MIN_JUMP: Final = 100.0
"""A jumping object changes the colors of a region by this multiple of the typical residual."""
_MIN_CAMERA_GAIN: Final = 0.15
"""The camera's motion has only six parameters, and needs this fraction of a clear gain."""
_SUPPORT_FACTOR: Final = 1.3
"""A pixel supports the camera's motion if an alternative leaves this multiple of its residual."""
_MIN_RESIDUAL: Final = 1e-5
"""Differences between residuals below this value come from rounding to 8 bits."""
_MAX_GAP: Final = 1 / 3
"""Widest flat region inside a moving object, as a fraction of the frame's shorter side."""


class _Residual(NamedTuple):
    """The local squared difference (N, 1, H, W) between two frames, at two scales."""

    detail: Tensor
    """Without the local brightness, so that large blotches hide no motion."""
    color: Tensor
    """Of the local brightness and color alone, so that small blotches hide no motion."""


def fill_background(first: Tensor, second: Tensor, gray: Tensor, flow: Tensor) -> Tensor:
    """Assign the camera's motion to the pixels that show no motion of their own.

    `first` and `second` are the RGB frames (N, 3, H, W). `gray` holds their luma (N, 2, h, w), at
    the size of the flow (N, 2, h, w).
    """
    error = _compute_matching_error(gray, flow)
    noise = estimate_quantile(error, 0.25)
    static_error = _compute_matching_error(gray, torch.zeros_like(flow))
    # Only texture can show motion. Otherwise, a black frame would match any flat region.
    static_error = static_error.minimum(4 * _compute_local_variance(gray[:, :1]))
    max_error = static_error - _MIN_IMPROVEMENT - _NOISE_FACTOR * noise
    faint = _FAINT_FRACTION * static_error.amax(dim=(2, 3), keepdim=True)
    follows_flow = error < max_error - faint

    size = flow.shape[2], flow.shape[3]
    colors = _equalize_contrast(resize(first, size), resize(second, size))
    difference, residual = _compute_residual(colors), _compute_residual(colors, flow).detail
    typical = estimate_quantile(residual, 0.5)
    is_matched = _find_matches(follows_flow, difference.detail, residual, typical)
    near_jump = _find_surroundings(_find_jumps(colors, difference, residual, typical))
    is_moving = is_matched | (follows_flow & near_jump)

    camera = _fit_camera_motion(flow)
    follows_camera = _compute_matching_error(gray, camera) < max_error
    camera *= _is_camera_moving(colors, camera, follows_camera, near_jump, difference, typical)
    return torch.where(_close_gaps(is_moving), flow, camera)


def _equalize_contrast(first: Tensor, second: Tensor) -> Tensor:
    """Stack frames (N, 3, H, W) as pairs (2, N, 3, H, W) of equal brightness and contrast."""
    colors = torch.stack([first, second])
    colors = colors - colors.mean(dim=(3, 4), keepdim=True)
    contrast = colors.square().mean(dim=(2, 3, 4), keepdim=True).sqrt()
    return colors * (contrast.mean(dim=0) / (contrast + MIN_VARIANCE))


def _compute_residual(colors: Tensor, flow: Tensor | None = None) -> _Residual:
    """Return the difference that remains after warping by `flow`.

    The flow was fitted to the luma, so the colors check it independently.
    """
    first, second = colors
    difference = first - (second if flow is None else warp(second, flow))
    smooth = blur(difference)
    squares = (part.square().mean(dim=1, keepdim=True) for part in (difference - smooth, smooth))
    return _Residual(*(blur(square, _RESIDUAL_WINDOW) for square in squares))


def _find_matches(
    follows_flow: Tensor, difference: Tensor, residual: Tensor, typical: Tensor
) -> Tensor:
    """Return the matched pixels (N, 1, H, W) of the pairs whose difference they explain.

    In other pairs, return those near a clear match, such as a small object among blotches.
    `difference` and `residual` are the residuals without and with the flow, and `typical` is the
    median of `residual`.
    """
    is_matched = follows_flow & (difference - residual > _MIN_GAIN * typical)
    gain = (difference - residual) * is_matched
    is_explained = average(gain) > _MIN_EXPLAINED * average(difference)
    # Unlike the median, the mean also reflects blotches that cover only a part of the frame.
    is_clear = gain > residual + _CHANCE_FACTOR * average(residual)
    return is_matched & (is_explained | _find_surroundings(is_clear))


def _find_jumps(colors: Tensor, difference: _Residual, residual: Tensor, typical: Tensor) -> Tensor:
    """Return the edges (N, 1, H, W) of objects that left their place without a close match.

    Large blotches have no sharp edges and small blotches change no whole region, so a jump needs
    both.
    """
    unmatched = difference.detail.minimum(residual)
    variance = colors.square().mean(dim=(0, 2, 3, 4)).view(-1, 1, 1, 1)
    is_edge = unmatched > _CHANCE_FACTOR * typical + _MIN_EDGE * variance
    is_explained = average(unmatched * is_edge) > _MIN_EXPLAINED * average(unmatched)
    has_new_region = difference.color.amax(dim=(2, 3), keepdim=True) > _MIN_JUMP * typical
    return is_edge & is_explained & has_new_region


def _is_camera_moving(
    colors: Tensor,
    camera: Tensor,
    follows_camera: Tensor,
    near_jump: Tensor,
    difference: _Residual,
    typical: Tensor,
) -> Tensor:
    """Return whether the camera's flow holds at edges all over a frame, or for most of its pixels.

    The result is (N, 1, 1, 1).
    """
    residual = _compute_residual(colors, camera)
    gain = difference.detail - residual.detail
    is_clear = gain > _MIN_CAMERA_GAIN * (residual.detail + _CHANCE_FACTOR * typical)
    # No edge matches clearly across a large jump, or if fine texture changes in every frame.
    colors_agree = _holds_for_most(_SUPPORT_FACTOR * residual.color < difference.color)
    is_trusted = is_clear | _spans_frame(near_jump) | colors_agree
    # Any warp lowers the residual of noise by blurring it, but the opposite warp blurs as much.
    opposite = _compute_residual(colors, -camera).detail
    agrees = (gain > 0) & (_SUPPORT_FACTOR * residual.detail + _MIN_RESIDUAL < opposite)
    return _spans_frame(follows_camera & is_trusted) | _holds_for_most(agrees)


def _fit_camera_motion(flow: Tensor) -> Tensor:
    """Fit an affine flow (N, 2, H, W), such as a pan or zoom. Medians ignore moving objects."""
    camera = torch.zeros_like(flow)
    for dim, shape in ((2, (-1, 1)), (3, (1, -1))):
        length = flow.shape[dim]
        if gap := length // 4:
            rise = flow.narrow(dim, gap, length - gap) - flow.narrow(dim, 0, length - gap)
            slope = estimate_quantile(rise, 0.5) / gap
            camera += slope * torch.arange(length, device=flow.device).view(shape)
    return camera + estimate_quantile(flow - camera, 0.5)


def _spans_frame(mask: Tensor) -> Tensor:
    """Return whether the rows and columns that a mask touches span a frame, as (N, 1, 1, 1)."""
    rows = mask.any(dim=3, keepdim=True).float().mean(dim=2, keepdim=True)
    columns = mask.any(dim=2, keepdim=True).float().mean(dim=3, keepdim=True)
    return rows * columns > _MIN_CAMERA_AREA


def _holds_for_most(mask: Tensor) -> Tensor:
    """Return whether a mask contains most pixels of a frame, as (N, 1, 1, 1)."""
    return average(mask.float()) > _MIN_CAMERA_AREA


def _compute_matching_error(pair: Tensor, flow: Tensor) -> Tensor:
    """Return the local variance (N, 1, H, W) of the difference that remains after warping."""
    return _compute_local_variance(pair[:, :1] - warp(pair[:, 1:], flow))


def _compute_local_variance(images: Tensor) -> Tensor:
    return blur(images.square(), 3) - blur(images, 3).square()


def _find_surroundings(mask: Tensor) -> Tensor:
    """Extend a mask (N, 1, H, W) to the pixels that can belong to the same objects."""
    radius = int(_MAX_GAP * min(mask.shape[2:])) // 2
    return dilate(F.pad(mask, (radius,) * 4), 2 * radius + 1)


def _close_gaps(mask: Tensor) -> Tensor:
    """Fill the gaps in a mask (N, 1, H, W) by morphological closing."""
    size = 1 + int(_MAX_GAP * min(mask.shape[2:]))
    dilated = dilate(F.pad(mask, (size,) * 4), size)
    # Erode one more pixel on each side, which the 3x3 window of the matching error added.
    return ~dilate(~dilated, size + 2)
