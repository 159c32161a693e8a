"""Noise offsets that make training inputs resemble the inputs that the model sees when sampling.

Both use a distractor, which is another clip that fits the same content prompt.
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

    If a prompt allows several videos, the first denoising steps predict a blend of them. Ordinary
    training never shows such a blend, so a small model fails to resolve it: two scenes overlap, or
    the character appears twice. Here the input is a blend and `latents` remains the target.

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


def signal_canceling_noise(
    latents: Tensor, distractor: Tensor, alpha_bar: Tensor, has_motion_prompt: bool
) -> Tensor:
    """Return a noise offset (C, F, h, w) that cancels the prompt-determined part of the signal.

    Sampling starts from pure noise, but a noisy training input reveals the clip even at the last
    timestep (arXiv 2305.08891), so the model learns to trust its input more than its prompts. The
    content prompt determines the channels that `latents` shares with `distractor`, and the motion
    prompt determines those that change over time. The other channels keep their signal, so the
    model still learns to infer unspecified details from the initial noise.
    """
    determined = (latents == distractor).flatten(1).all(1)
    if has_motion_prompt:
        pair = torch.cat([latents, distractor], dim=2)
        determined |= (pair != pair[:, :1]).flatten(1).any(1)
    return -(alpha_bar / (1 - alpha_bar)).sqrt() * latents * determined[:, None, None, None]
