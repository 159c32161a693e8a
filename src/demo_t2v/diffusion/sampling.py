"""The denoising loop."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from torch import Tensor

from demo_t2v.diffusion.guidance import Denoiser

OnStep = Callable[[int, Tensor, Tensor, Tensor, Tensor], Tensor]
"""A callback `(step, timestep, noisy, prediction, latents)` that runs after each step. Its return
value replaces the latents.
"""


def sample(denoise: Denoiser, noise: Tensor, scheduler: Any, steps: int) -> Tensor:
    """Sample clean latents in `steps` steps, starting from unit Gaussian noise (B, C, F, h, w)."""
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
    """Take one scheduler step per timestep and return the resulting latents.

    `timesteps` must start at the scheduler's current position in its schedule. Any `options` are
    passed to `scheduler.step`.
    """
    for index, timestep in enumerate(timesteps):
        noisy = scheduler.scale_model_input(latents, timestep)
        prediction = denoise(noisy, timestep)
        latents = scheduler.step(prediction, timestep, latents, **options).prev_sample
        if on_step is not None:
            latents = on_step(index, timestep, noisy, prediction, latents)
    return latents
