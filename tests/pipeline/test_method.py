"""Tests of the method's building blocks against analytically derived values."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.diffusion.sampling import denoising_loop, sample
from demo_t2v.models.autoencoder import decode_clips, encode_clips
from demo_t2v.training.data import sources
from demo_t2v.training.validation import compute_validation_loss


class FakeVAE:
    """A fake VAE that encodes pixels by multiplying them by 2."""

    config = SimpleNamespace(scaling_factor=5.0)
    dtype = torch.float32

    def __init__(self) -> None:
        self.batches: list[int] = []

    def encode(self, pixels: Tensor) -> Any:
        self.batches.append(len(pixels))
        return SimpleNamespace(latent_dist=SimpleNamespace(mean=2 * pixels))

    def decode(self, latents: Tensor) -> Any:
        self.batches.append(len(latents))
        return SimpleNamespace(sample=latents / 2)


def test_vae_encoding_round_trips() -> None:
    clips = torch.tensor([0, 255, 51], dtype=torch.uint8).view(1, 3, 1, 1, 1).expand(2, 3, 4, 4, 3)
    vae = FakeVAE()
    latents = encode_clips(vae, clips, chunk=4)
    assert latents.shape == (2, 3, 3, 4, 4)
    assert latents[0, 0, :, 0, 0].tolist() == pytest.approx([-10, 10, -6])  # 5 * 2 * [-1, 1, -0.6]
    frames = decode_clips(vae, latents, chunk=5)
    assert frames.shape == (2, 3, 4, 4, 3)
    assert frames[1, :, 0, 0, 0].tolist() == pytest.approx([0, 1, 0.2])
    assert vae.batches == [4, 2, 5, 1]


class FakeScheduler:
    """A fake scheduler that scales the initial noise by 3 and subtracts each prediction."""

    init_noise_sigma = 3.0
    timesteps: Tensor

    def set_timesteps(self, steps: int, device: torch.device) -> None:
        self.timesteps = torch.arange(steps, 0, -1, device=device)

    def scale_model_input(self, latents: Tensor, timestep: Tensor) -> Tensor:
        return latents / timestep

    def step(self, prediction: Tensor, timestep: Tensor, latents: Tensor, eta: int = 1) -> Any:
        return SimpleNamespace(prev_sample=latents - eta * prediction * timestep)


def test_sampling_runs_every_scheduler_step() -> None:
    """The latents go from 3 * 4 = 12 to 12 - 2 * (12 / 2 + 1) = -2 to -2 - (-2 + 1) = -1."""
    scheduler = FakeScheduler()
    noise = torch.full((1, 1, 1, 1, 1), 4.0)
    assert sample(lambda noisy, _: noisy + 1, noise, scheduler, 2).item() == -1
    seen = []

    def watch(
        number: int, timestep: Tensor, noisy: Tensor, prediction: Tensor, after: Tensor
    ) -> Any:
        seen.append([number, *(tensor.item() for tensor in (timestep, noisy, prediction, after))])
        return after + 1

    steps = scheduler.timesteps
    assert denoising_loop(lambda noisy, _: noisy, noise, scheduler, steps, watch, eta=0).item() == 6
    assert seen == [[0, 2, 2, 2, 4], [1, 1, 5, 5, 5]]


def test_each_guidance_scale_adds_a_prediction() -> None:
    assert [make_guidance(scale).max_predictions for scale in (1, 2)] == [1, 2]
    assert make_guidance(2, motion_guidance_scale=3).max_predictions == 3


@pytest.mark.parametrize("world", [1, 2])
def test_validation_loss_is_the_mean_over_all_clips(world: int) -> None:
    """With three clips and two ranks, rank 1 has no clip in the last round."""
    losses = torch.tensor([1.0, 2.0, 6.0])
    task = SimpleNamespace(held_out=3, held_out_batch=lambda number: number)
    totals = []
    for rank in range(world):
        engine: Any = SimpleNamespace(
            task=task, device="cpu", module=nn.Identity(), world=world, rank=rank,
            compute_loss=lambda number: (losses[number], {}),
            mean_across_ranks=lambda total: [total.item()], gather_messages=lambda text: [text],
        )  # fmt: skip
        totals.append(compute_validation_loss(engine)["validation_loss"])
    assert sum(totals) / world == pytest.approx(3)


def test_long_videos_are_split_only_in_small_datasets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "MAX_SPLIT_VIDEOS", 2)
    monkeypatch.setattr(sources, "SegmentedClips", lambda source: ("pieces", len(source)))

    class Source(list[int]):
        split = True

    assert sources.split_videos(Source([1, 2])) == ("pieces", 2)
    assert sources.split_videos(Source([1, 2, 3])) == [1, 2, 3]
    whole = Source([1])
    whole.split = False
    assert sources.split_videos(whole) is whole
