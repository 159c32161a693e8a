"""`NoiseProcess` in a custom training loop."""

import diffusers
import pytest
import torch

from demo_t2v.diffusion.noise import NoiseProcess


@pytest.mark.parametrize("kind", ["epsilon", "v_prediction", "sample"])
def test_latents_and_noise_are_recovered_from_the_target(kind):
    process = NoiseProcess(diffusers.DDPMScheduler(prediction_type=kind))
    clean, noise = torch.randn(2, 2, 4, 3, 2, 5)
    timesteps = torch.tensor([100, 600])
    noisy = process.add_noise(clean, noise, timesteps)
    target = process.get_target(clean, noise, timesteps)
    recovered = process.recover_latents_and_noise(target, noisy, timesteps)
    torch.testing.assert_close(recovered, (clean, noise), atol=1e-4, rtol=0)
