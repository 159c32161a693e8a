"""Noise offsets that make training inputs look more like the model's inputs at inference time.

Both offsets in this module are computed from a distractor: a second clip that matches the same
content prompt as the training clip.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor
from torch.nn import functional as F

KNOTS: Final = 4
"""Number of random control points used to interpolate the per-frame blend weights."""


def compute_distractor_noise(
    latents: Tensor, distractor: Tensor, alpha_bar: Tensor, generator: torch.Generator
) -> Tensor:
    """Return the noise offset (C, F, h, w) that blends `distractor` into the noisy `latents`.

    If several videos match a prompt, the first denoising steps predict a blend of those videos.
    Standard training never uses such a blend as input, so a small model does not learn to resolve
    it into a single video: two scenes overlap, or the character appears twice. With this offset,
    the input is a blend of two clips while the target is still `latents`.

    With x_t = a x_0 + s eps, adding (a / s) w (x' - x_0) to eps replaces x_0 in the input with
    (1 - w) x_0 + w x'. Here x' is the distractor. The weight w varies from frame to frame and is
    below 0.5 on average. The factor a / s is capped at 1 so that the target stays bounded at low
    noise levels.
    """
    knots = torch.rand(1, 1, KNOTS, generator=generator)
    profile = F.interpolate(knots, latents.shape[1], mode="linear").flatten()
    mean = 0.5 * torch.rand((), generator=generator).sqrt()
    weights = (mean * profile / profile.mean()).clamp(max=1)
    scale = (alpha_bar / (1 - alpha_bar)).sqrt().clamp(max=1)
    return scale * weights[:, None, None] * (distractor - latents)


def compute_signal_canceling_noise(
    latents: Tensor, distractor: Tensor, alpha_bar: Tensor, has_motion_prompt: bool
) -> Tensor:
    """Return a noise offset (C, F, h, w) that cancels the signal determined by the prompts.

    Sampling starts from pure noise, but a noisy training input still contains traces of the clip
    even at the last timestep (arXiv 2305.08891), so the model learns to trust its input more than
    its prompts.

    To prevent this, the offset removes the signal from the latent channels that the prompts
    determine. The content prompt determines the channels that are identical in `latents` and
    `distractor`, and the motion prompt determines the channels that change over time. The remaining
    channels keep their signal, so the model still learns to use the initial noise for any details
    that the prompts do not specify.
    """
    determined = (latents == distractor).flatten(1).all(1)
    if has_motion_prompt:
        pair = torch.cat([latents, distractor], dim=2)
        determined |= (pair != pair[:, :1]).flatten(1).any(1)
    return -(alpha_bar / (1 - alpha_bar)).sqrt() * latents * determined[:, None, None, None]
