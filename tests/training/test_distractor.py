"""Distractor noise blends a second clip into the noisy input."""

import torch

from demo_t2v.training.tasks.synthetic.samples import compute_distractor_noise


def blend_weights(alpha_bar: float, seed: int) -> torch.Tensor:
    """Noise a clip of 2s with a distractor of 5s, and recover each frame's blend weight."""
    latents, distractor = torch.full((1, 16, 1, 1), 2.0), torch.full((1, 16, 1, 1), 5.0)
    generator = torch.Generator().manual_seed(seed)
    noise = compute_distractor_noise(latents, distractor, torch.tensor(alpha_bar), generator)
    noisy = alpha_bar**0.5 * latents + (1 - alpha_bar) ** 0.5 * noise
    return (noisy.flatten() / alpha_bar**0.5 - 2) / 3


def test_distractor_can_dominate_frames_but_never_the_clip():
    weights = torch.stack([blend_weights(0.04, seed) for seed in range(200)])
    assert weights.min() >= 0
    assert 0.8 < weights.max() <= 1 + 1e-5
    assert 0.45 < weights.mean(dim=1).max() <= 0.5


def test_blend_is_constant_at_high_noise_and_fades_at_low_noise():
    reference = blend_weights(0.04, seed=0)
    torch.testing.assert_close(blend_weights(0.4, seed=0), reference)
    # a / s = 3 is capped at 1.
    torch.testing.assert_close(blend_weights(0.9, seed=0), reference / 3)
