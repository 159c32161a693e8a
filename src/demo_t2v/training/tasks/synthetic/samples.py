"""The parts of a training step that only the built-in cartoon models use.

Their datasets provide a distractor and motion phrases for each clip. None of this is in the paper.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from demo_t2v.diffusion.noise import compute_shifted_timesteps
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.features import get_motion_phrase_or_caption
from demo_t2v.training.data.samples import Sample
from demo_t2v.training.tasks.draws import Draws
from demo_t2v.training.tasks.synthetic.distractor import (
    compute_distractor_noise,
    compute_signal_canceling_noise,
)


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
