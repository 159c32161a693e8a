"""Tests for the pipeline's denoising loop against a plain loop over a diffusers scheduler."""

import diffusers
import pytest
import torch

from helpers.pipelines import changed, latents_of, seeded
from helpers.sensitive_model import make_sensitive_pipeline


@pytest.mark.parametrize("name", ["EulerDiscreteScheduler", "EulerAncestralDiscreteScheduler"])
@torch.no_grad()
def test_pipeline_matches_a_plain_denoising_loop(name: str) -> None:
    """Unlike DDIM, these schedulers scale the initial noise and the input of the UNet."""
    pipeline = make_sensitive_pipeline()
    scheduler = getattr(diffusers, name).from_config(pipeline.scheduler.config)
    prompts = pipeline.encode_prompt("a car", "a fish falls", "the snow")
    (generator,) = seeded(0)
    scheduler.set_timesteps(2)
    latents = torch.randn(1, 4, 3, 2, 5, generator=generator) * scheduler.init_noise_sigma
    for timestep in scheduler.timesteps:
        scaled = scheduler.scale_model_input(latents, timestep)
        positive, negative = (
            pipeline.unet(scaled, timestep, text.content, text.motion, motion_strength=0.5).sample
            for text in prompts
        )
        guided = negative + 2.5 * (positive - negative)
        latents = scheduler.step(guided, timestep, latents, generator=generator).prev_sample
    found = latents_of(
        changed(pipeline, scheduler=scheduler),
        "a car",
        motion_prompt="a fish falls",
        negative_prompt="the snow",
        num_frames=3,
        height=16,
        width=40,
        num_inference_steps=2,
        guidance_scale=2.5,
        motion_strength=0.5,
    )
    torch.testing.assert_close(found, latents, rtol=1e-4, atol=1e-4)
