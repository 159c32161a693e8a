"""The denoising loop."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor

from demo_t2v.diffusion.guidance import Denoiser

OnStep = Callable[[int, Tensor, Tensor, Tensor, Tensor], Tensor]
"""A callback `(step, timestep, noisy, prediction, latents)` that runs after each step. Its return
value replaces the latents.
"""


def sample(denoise: Denoiser, noise: Tensor, scheduler: Any, steps: int) -> Tensor:
    """Sample clean latents in `steps` steps, starting from unit Gaussian noise (B, C, F, h, w)."""
    scheduler.set_timesteps(steps, device=torch.device("cpu"))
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
    passed to `scheduler.step`. Keep the schedule on the CPU, or each lookup waits for the GPU.

    The CPU queues at most one step ahead of the GPU, so that `on_step` can report progress or stop
    the loop without leaving the GPU idle. All steps have finished when this function returns.
    """
    queued = None
    for index, timestep in enumerate(timesteps):
        noisy = scheduler.scale_model_input(latents, timestep)
        prediction = denoise(noisy, timestep)
        latents = scheduler.step(prediction, timestep, latents, **options).prev_sample
        queued = _wait_for_previous_step(queued, latents)
        if on_step is not None:
            latents = on_step(index, timestep, noisy, prediction, latents)
    if queued is not None:
        queued.synchronize()
    return latents


def _wait_for_previous_step(previous: torch.Event | None, latents: Tensor) -> torch.Event | None:
    """Wait for the event of the previous step, and return an event for the step of `latents`.

    On accelerators other than CUDA, wait for the current step instead.
    """
    if latents.is_cuda:
        current: torch.Event = torch.cuda.current_stream(latents.device).record_event()
        if previous is not None:
            previous.synchronize()
        return current
    if not (latents.is_cpu or latents.is_meta):
        latents[(0,) * latents.ndim].item()
    return None
