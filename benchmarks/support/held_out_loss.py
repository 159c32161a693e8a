"""The diffusion loss of a trained pipeline, with fixed noise so that models can be compared."""

from __future__ import annotations

from collections.abc import Iterable
from statistics import fmean

import torch
from diffusers import DDPMScheduler
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.diffusion.noise import NoiseProcess
from demo_t2v.models.autoencoder import encode_clips
from demo_t2v.pipeline import DemoPipeline


@torch.no_grad()
def compute_held_out_loss(pipeline: DemoPipeline, clips: Iterable[tuple[Tensor, str]]) -> float:
    """Return the mean diffusion loss of captioned uint8 clips (F, H, W, 3) at four timesteps."""
    process = NoiseProcess(DDPMScheduler.from_config(pipeline.scheduler.config))
    timesteps = torch.tensor([125, 375, 625, 875], device=pipeline.device)
    generator = torch.Generator().manual_seed(0)
    losses = []
    for frames, caption in clips:
        clip = frames.to(pipeline.device)
        latents = encode_clips(pipeline.vae, clip[None]).repeat(len(timesteps), 1, 1, 1, 1)
        noise = torch.randn(latents.shape, generator=generator).to(latents)
        text, _ = pipeline.encode_prompt([caption] * len(timesteps))
        noisy = process.add_noise(latents, noise, timesteps)
        target = process.get_target(latents, noise, timesteps)
        prediction = pipeline.unet(noisy, timesteps, text.content, text.motion).sample
        losses.append(F.mse_loss(prediction, target).item())
    return fmean(losses)
