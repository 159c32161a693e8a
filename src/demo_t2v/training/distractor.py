"""Distractor noise, which teaches the model to remove ghosting from its own samples.

If a prompt allows several videos, the first denoising steps predict a blend of them. Ordinary
training never shows the model such a blend, so a small model fails to resolve the blend: two scenes
overlap, or the character appears twice. Distractor noise mixes another clip into the noisy input
with a lower weight than the original clip, which remains the target.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor
from torch.nn import functional as F

KNOTS: Final = 4
"""Number of random values from which the per-frame blend weights are interpolated."""


def distractor_noise(
    latents: Tensor, distractor: Tensor, alpha_bar: Tensor, generator: torch.Generator
) -> Tensor:
    """Return the noise offset (C, F, h, w) that blends `distractor` into the noisy `latents`.

    With x_t = a x_0 + s eps, adding (a / s) w (x' - x_0) to eps replaces x_0 in the input with
    (1 - w) x_0 + w x'. The weight w varies over the frames and is below 0.5 on average. The factor
    a / s is capped at 1 so that the target stays bounded at low noise levels.
    """
    knots = torch.rand(1, 1, KNOTS, generator=generator)
    profile = F.interpolate(knots, latents.shape[1], mode="linear").flatten()
    mean = 0.5 * torch.rand((), generator=generator).sqrt()
    weights = (mean * profile / profile.mean()).clamp(max=1)
    scale = (alpha_bar / (1 - alpha_bar)).sqrt().clamp(max=1)
    return scale * weights[:, None, None] * (distractor - latents)
