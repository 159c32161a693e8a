"""The options that match the official code: `sample_latents` and `flow_resolution`."""

from pathlib import Path

import pytest
import torch
from diffusers import AutoencoderKL
from einops import rearrange
from torch.testing import assert_close

from demo_t2v.models.autoencoder import encode_posterior
from demo_t2v.training.tasks import denoiser
from helpers.datasets import configure
from helpers.stages import AUTOENCODER, prepared_task

pytestmark = pytest.mark.usefixtures("quick_models", "small_chunks")

OFFICIAL = ("sample_latents=true", "flow_resolution=16")


def test_latents_are_sampled_from_the_posterior(world: Path, tmp_path: Path) -> None:
    """The other random numbers stay the same, and all ways of encoding agree."""
    plain, cached, uncached, in_step = (
        prepared_task(configure(world, tmp_path, "sprites", "model.motion=false", *overrides))
        for overrides in (
            [],
            ["sample_latents=true"],
            ["sample_latents=true", "latents=null"],
            ["sample_latents=true", "latents=null", "encode_in_step=true"],
        )
    )
    numbers = range(6)
    means, batch, frames = (task.batch(numbers) for task in (plain, cached, in_step))
    assert torch.equal(batch.noise, means.noise)
    assert torch.equal(batch.timesteps, means.timesteps)
    assert torch.equal(batch.latents, cached.batch(numbers).latents)
    assert torch.equal(batch.latents, uncached.batch(numbers).latents)
    assert_close(in_step.encode_batch_frames(frames).latents, batch.latents, atol=5e-3, rtol=0)

    pixels = rearrange(frames.frames, "b f h w c -> (b f) c h w") / 127.5 - 1
    std = AutoencoderKL.from_pretrained(world / "vae").encode(pixels).latent_dist.std
    noise = rearrange(batch.latents - means.latents, "b c f h w -> (b f) c h w") / (0.7 * std)
    assert noise.mean().item() == pytest.approx(0, abs=0.05)
    assert noise.std().item() == pytest.approx(1, abs=0.05)
    next_epoch = cached.batch(range(6, 12)).latents
    assert not any(torch.equal(old, new) for old in batch.latents for new in next_epoch)


@torch.no_grad()
def test_posterior_has_the_scaled_mean_and_standard_deviation() -> None:
    vae = AutoencoderKL(**AUTOENCODER["model"], scaling_factor=0.7)
    vae.quant_conv.weight.zero_()
    vae.quant_conv.bias[:4] = 3  # the mean
    vae.quant_conv.bias[4:] = torch.tensor(0.2**2).log()  # the log variance
    mean, std = encode_posterior(vae, torch.zeros(1, 2, 8, 12, 3, dtype=torch.uint8))
    assert_close(mean, torch.full((1, 4, 2, 2, 3), 0.7 * 3))
    assert_close(std, torch.full((1, 4, 2, 2, 3), 0.7 * 0.2))


def test_sampled_latents_work_on_a_subset_of_frames(world: Path, tmp_path: Path) -> None:
    overrides = ("model.motion=false", "sample_latents=true", "frame_interval=2")
    batch = prepared_task(configure(world, tmp_path, "sprites", *overrides)).batch(range(2))
    assert batch.latents.shape == batch.noise.shape == (2, 4, 2, 8, 8)


def test_flows_are_compared_at_flow_resolution_and_the_cache_is_extended(
    world: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared_task(configure(world, tmp_path))
    before = {file: file.stat().st_mtime_ns for file in (tmp_path / "latents").iterdir()}
    sizes = set()

    def estimate(first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
        sizes.add(first.shape[2:])
        return torch.cat([first, second], dim=1)

    monkeypatch.setattr(denoiser, "make_flow_estimator", lambda _: estimate)
    task = prepared_task(configure(world, tmp_path, "sprites", *OFFICIAL, "p_zero=0"))
    batch = task.batch(range(2))
    task.loss(batch)
    assert sizes == {batch.flow.shape[3:]} == {(16, 16)}
    added = {file.name.split(".")[1] for file in {*(tmp_path / "latents").iterdir()} - {*before}}
    assert added == {"flow_16", "latents_std"}
    assert {file: file.stat().st_mtime_ns for file in before} == before
    assert prepared_task(configure(world, tmp_path)).batch(range(2)).flow.shape[3:] == (32, 32)
