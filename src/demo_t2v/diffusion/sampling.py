"""From noise to clean latents."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from torch import Tensor

from demo_t2v.diffusion.guidance import Denoiser

OnStep = Callable[[int, Tensor, Tensor, Tensor, Tensor], Tensor]
"""Number of the step, its timestep, noisy latents, the prediction for them, and the latents after
the step; what it returns replaces the last ones."""


def sample(denoise: Denoiser, noise: Tensor, scheduler: Any, steps: int) -> Tensor:
    """Clean latents from normal noise, both (B, C, F, h, w), in `steps` steps of the scheduler."""
    scheduler.set_timesteps(steps, device=noise.device)
    return denoising_loop(
        denoise, noise * scheduler.init_noise_sigma, scheduler, scheduler.timesteps
    )


def denoising_loop(
    denoise: Denoiser,
    latents: Tensor,
    scheduler: Any,
    timesteps: Iterable[Tensor],
    on_step: OnStep | None = None,
    **options: Any,
) -> Tensor:
    """The latents after a step at each of the timesteps, which are the scheduler's next ones.

    `options` are those of its `step`.
    """
    for number, timestep in enumerate(timesteps):
        noisy = scheduler.scale_model_input(latents, timestep)
        prediction = denoise(noisy, timestep)
        latents = scheduler.step(prediction, timestep, latents, **options).prev_sample
        if on_step is not None:
            latents = on_step(number, timestep, noisy, prediction, latents)
    return latents
