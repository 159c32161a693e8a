"""Filters and statistics of images (N, C, H, W) for the flow estimator of the metrics."""

from __future__ import annotations

import math
from typing import Final

from torch import Tensor
from torch.nn import functional as F

WINDOW: Final = 7
"""Size in pixels of the neighborhood that is normalized and matched."""
MIN_VARIANCE: Final = 1e-4
"""Added to the local variance, so that normalization does not amplify noise in flat regions."""


def blur(images: Tensor, size: int = WINDOW) -> Tensor:
    """Apply a box filter to images (N, C, H, W)."""
    # Sums of shifted views are faster than convolutions on a CPU, and never use TF32 on a GPU.
    images = F.pad(images, (size // 2,) * 4, mode="replicate")
    for dim in (2, 3):
        first, second, *others = images.unfold(dim, size, 1).unbind(-1)
        images = first + second
        for shifted in others:
            images += shifted
    return images / size**2


def dilate(mask: Tensor, size: int) -> Tensor:
    """Return whether each window of `size` x `size` pixels contains True, without padding."""
    covered = 1
    while step := min(covered, size - covered):  # doubling is much faster than max pooling
        mask = mask[..., step:] | mask[..., :-step]
        mask = mask[..., step:, :] | mask[..., :-step, :]
        covered += step
    return mask


def average(images: Tensor) -> Tensor:
    """Return the mean (N, C, 1, 1) of each image and channel."""
    return images.mean(dim=(2, 3), keepdim=True)


def estimate_quantile(images: Tensor, fraction: float) -> Tensor:
    """Estimate a quantile (N, C, 1, 1) of images (N, C, H, W) from every third row and column."""
    samples = images[..., ::3, ::3].flatten(2)
    count = math.ceil(fraction * samples.shape[2])
    return samples.topk(count, largest=False, sorted=False).values.amax(dim=2)[..., None, None]
