"""`NoiseProcess` warns if a sampler is used to add the noise for training."""

import diffusers
import pytest
import torch

from demo_t2v.core.messages import warn_once
from demo_t2v.diffusion.noise import NoiseProcess


@pytest.mark.parametrize(
    ("name", "steps", "is_on_schedule", "warns"),
    [
        ("DDPM", None, False, False),
        ("DDIM", 8, False, False),
        ("DPMSolverMultistep", None, False, True),
        ("DPMSolverMultistep", 8, False, True),
        ("DPMSolverMultistep", 8, True, False),
        ("UniPCMultistep", None, False, True),
        ("EulerDiscrete", None, False, True),
        ("EulerDiscrete", 8, True, False),
    ],
)
def test_only_timesteps_outside_a_sampling_schedule_warn(
    name, steps, is_on_schedule, warns, caplog
):
    warn_once.cache_clear()
    scheduler = getattr(diffusers, f"{name}Scheduler")()
    if steps:
        scheduler.set_timesteps(steps)
    timesteps = scheduler.timesteps[3:5] if is_on_schedule else torch.tensor([100, 900])
    inputs = torch.zeros(2, 1), torch.ones(2, 1), timesteps
    assert torch.equal(NoiseProcess(scheduler).add_noise(*inputs), scheduler.add_noise(*inputs))
    assert ("DDPMScheduler.from_config" in caplog.text) == warns
