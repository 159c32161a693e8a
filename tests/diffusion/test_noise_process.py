"""`NoiseProcess` in a custom training loop."""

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


@pytest.mark.parametrize("kind", ["epsilon", "v_prediction", "sample"])
def test_latents_and_noise_are_recovered_from_the_target(kind):
    process = NoiseProcess(diffusers.DDPMScheduler(prediction_type=kind))
    clean, noise = torch.randn(2, 2, 4, 3, 2, 5)
    timesteps = torch.tensor([100, 600])
    noisy = process.add_noise(clean, noise, timesteps)
    target = process.get_target(clean, noise, timesteps)
    recovered = process.recover_latents_and_noise(target, noisy, timesteps)
    torch.testing.assert_close(recovered, (clean, noise), atol=1e-4, rtol=0)
