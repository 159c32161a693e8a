"""Distillation of a guided teacher into a few-step student that needs no guidance.

The student takes N steps at its scheduler's timesteps t_1 > ... > t_N. Given latents x at t_i, the
teacher solves the probability flow ODE from t_i to t_{i+1}. The student learns to predict clean
latents such that a single DDIM step from x reaches the teacher's solution. This is single-stage
progressive distillation (arXiv 2202.00512, sec. 3) with a guided teacher (arXiv 2210.03142).
The teacher and the student start from the same x, so the target is a deterministic function of the
input. Minimizing the squared error therefore does not push the student toward an average of
different videos.

Notation: a = sqrt(alpha_bar) and s = sqrt(1 - alpha_bar) at a given timestep.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from diffusers import DDIMScheduler
from torch import Tensor

from demo_t2v.diffusion.guidance import Denoiser


def make_distilled_scheduler(
    config: Mapping[str, Any], highest_noise_level: float, steps: int
) -> DDIMScheduler:
    """Create a DDIM scheduler (arXiv 2010.02502) on a truncated copy of the noise schedule.

    At the highest timesteps, the latents are pure noise, so a denoising step at those timesteps
    would be wasted. The scheduler therefore keeps only the timesteps up to `highest_noise_level`,
    which is a fraction of the full schedule in `config`. The number of timesteps kept is rounded
    down to a multiple of `steps`.

    Raises:
        ValueError: If the truncated schedule cannot be expressed as a diffusers beta schedule.
    """
    if config["beta_schedule"] not in ("linear", "scaled_linear") or config.get("trained_betas"):
        raise ValueError(
            "Distillation requires a linear or scaled_linear `beta_schedule` and no "
            f"`trained_betas`, but got {config['beta_schedule']}."
        )
    full = DDIMScheduler(
        num_train_timesteps=config["num_train_timesteps"],
        beta_start=config["beta_start"],
        beta_end=config["beta_end"],
        beta_schedule=config["beta_schedule"],
        prediction_type=config["prediction_type"],
        timestep_spacing="trailing",
        clip_sample=False,
    )
    count = round(highest_noise_level * config["num_train_timesteps"])
    count = count - count % steps or count
    truncated: DDIMScheduler = DDIMScheduler.from_config(
        full.config, num_train_timesteps=count, beta_end=float(full.betas[count - 1])
    )
    return truncated


def solve_ode(
    denoise: Denoiser, latents: Tensor, scheduler: Any, first_step: int, num_steps: int
) -> Tensor:
    """Integrate the ODE for `num_steps` scheduler steps, starting at step `first_step`.

    The scheduler's timesteps must already be set. Multistep solvers restart with an empty history.
    """
    scheduler.set_timesteps(scheduler.num_inference_steps)
    scheduler.set_begin_index(first_step)
    # `denoising_loop` would wait for the device after each step.
    for timestep in scheduler.timesteps[first_step : first_step + num_steps]:
        prediction = denoise(scheduler.scale_model_input(latents, timestep), timestep)
        latents = scheduler.step(prediction, timestep, latents).prev_sample
    return latents


def compute_distillation_target(
    latents: Tensor, solution: Tensor, alpha_bar: Tensor, next_alpha_bar: Tensor
) -> Tensor:
    """Solve for the clean latents x0 for which one DDIM step leads from `latents` to `solution`.

    All tensors have shape (B, ...). With x = `latents` at (a, s) and x' = `solution` at (a', s'),
    the step is x' = a' x0 + (s' / s)(x - a x0), so x0 = (x' - (s' / s) x) / (a' - (s' / s) a)
    (arXiv 2202.00512, algorithm 2).
    """
    ratio = ((1 - next_alpha_bar) / (1 - alpha_bar)).sqrt()
    return (solution - ratio * latents) / (next_alpha_bar.sqrt() - ratio * alpha_bar.sqrt())


def distillation_loss(clean: Tensor, target: Tensor, alpha_bar: Tensor) -> Tensor:
    """Compute the mean squared error of the clean latents, weighted by 1 / s^2 = SNR + 1.

    The weighted loss equals the mean squared error of the predicted velocity (arXiv 2202.00512,
    sec. 4).
    """
    return (clean.float() - target).square().mean() / (1 - alpha_bar)


def get_next_alpha_bar(scheduler: DDIMScheduler, step: int) -> Tensor:
    """Return alpha_bar after the given scheduler step, or 1 after the final step."""
    later = scheduler.timesteps[step + 1 :]
    alphas: Tensor = scheduler.alphas_cumprod
    return alphas[later[0].cpu()] if len(later) else torch.ones_like(alphas[0])
