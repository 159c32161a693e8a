"""The parts of a training step that only the built-in cartoon models use.

Their datasets provide motion phrases and a distractor for each clip: a second clip that matches the
same content prompt. Noise offsets computed from the distractor make training inputs look more like
the inputs at inference time. None of this is in the paper.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.diffusion.noise import compute_shifted_timesteps
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.features import get_motion_phrase_or_caption
from demo_t2v.training.data.samples import Sample
from demo_t2v.training.tasks.draws import Draws

KNOTS: Final = 4
"""Number of random control points used to interpolate the per-frame blend weights."""


@dataclass(frozen=True)
class SyntheticSampleMixer:
    """Adds distractors, pure-noise inputs and motion phrases to the samples of `DenoiserTask`."""

    config: DenoiserTrainConfig
    alpha_bars: Tensor
    """The cumulative signal level of each timestep, (T,)."""
    tokenize: Callable[[list[str]], Tensor]

    @staticmethod
    def keep_motion_branch(sample: Sample, draws: Draws) -> Draws:
        """Keep the motion branch on if only the motion prompt explains the clip."""
        has_timeline = sample.motions is not None and (sample.motions != sample.motions[0]).any()
        is_needed = has_timeline or sample.needs_motion_prompt
        return draws._replace(motion_off=torch.ones(())) if is_needed else draws

    def distract(
        self, sample: Sample, noise: Tensor, draws: Draws, rng: torch.Generator
    ) -> tuple[Tensor, Draws]:
        """Offset the noise (C, F, h, w) so that the input is pure noise or a blend of two clips."""
        if sample.latents is None or sample.distractor is None:
            return noise, draws
        config, pair = self.config, (sample.latents, sample.distractor)
        choice = torch.rand((), generator=rng)
        if choice < config.p_pure_noise:
            motion_on = bool(draws.motion_off >= config.p_motion_off)
            offset = compute_signal_canceling_noise(*pair, self.alpha_bars[-1], motion_on)
            return noise + offset, draws._replace(timestep=torch.ones(()))  # the last timestep
        if choice < config.p_pure_noise + config.p_distractor:
            count = len(self.alpha_bars)
            timestep = compute_shifted_timesteps(draws.timestep, config.timestep_shift, count)
            return noise + compute_distractor_noise(*pair, self.alpha_bars[timestep], rng), draws
        return noise, draws

    def select_motion_ids(self, samples: Sequence[Sample], draws: Draws) -> Tensor:
        """Return the token ids of each sample's motion prompt: its caption or its motion phrase.

        The shape is (B, F, L) if any sample has per-frame motion prompts, and (B, L) otherwise.
        """
        ids = torch.stack([sample.tokens for sample in samples])
        phrases = draws.separate_prompts < self.config.p_motion_phrase
        if not phrases.any():
            return ids
        rows = list(ids)  # each (L,) or (F, L)
        for row in torch.nonzero(phrases).flatten().tolist():
            if (motions := samples[row].motions) is not None:
                rows[row] = motions
            else:
                rows[row] = self.tokenize([get_motion_phrase_or_caption(samples[row].caption)])[0]
        timelines = [sample.motions for sample in samples if sample.motions is not None]
        return torch.stack([row.expand_as(timelines[0]) for row in rows] if timelines else rows)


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
