"""Train a VAE on single frames."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import numpy as np
import torch
from diffusers import AutoencoderKL
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.models.autoencoder import to_pixels
from demo_t2v.synthetic import DatasetName
from demo_t2v.synthetic.dataset import SyntheticClip, get_dataset
from demo_t2v.training.config import AutoencoderTrainConfig, TrainConfig
from demo_t2v.training.data.samples import derive_sample_seed
from demo_t2v.training.data.stills import open_frame_samples, stack_frames
from demo_t2v.training.networks import build_model, check_crop
from demo_t2v.training.task import SimpleTask


def render_single_frame_clips(
    world: DatasetName, seed: int, numbers: range, resolution: int
) -> list[SyntheticClip]:
    """Render a single-frame clip for each sample index.

    Each clip's random seed is derived from `seed` and the sample index.
    """
    dataset = get_dataset(world)
    return [
        dataset.sample_clip(np.random.default_rng([seed, number]), resolution, still=True)
        for number in numbers
    ]


def stack_clip_frames(clips: list[SyntheticClip]) -> Tensor:
    """Concatenate the frames of all clips into a tensor (B*F, 3, H, W) in [-1, 1]."""
    return to_pixels(torch.from_numpy(np.concatenate([clip.frames for clip in clips])))


def crop_around_objects(
    pixels: Tensor, clips: list[SyntheticClip], side: int, seeds: Iterable[int]
) -> Tensor:
    """Crop a square (B, 3, side, side) around the object in each frame, with random jitter."""
    resolution = pixels.shape[-1]
    squares = []
    for image, clip, seed in zip(pixels, clips, seeds, strict=True):
        rng = torch.Generator().manual_seed(seed)
        center = torch.tensor([clip.truth.y[0], clip.truth.x[0]]) * resolution
        corner = center + (torch.rand(2, generator=rng) - 0.5) * side / 2 - side / 2
        top, left = corner.round().long().clamp(0, resolution - side).tolist()
        squares.append(image[:, top : top + side, left : left + side])
    return torch.stack(squares)


def _random_crop(pixels: Tensor, side: int, seeds: Iterable[int]) -> Tensor:
    """Crop a random square (B, 3, side, side) from each frame."""
    corners = [
        np.random.default_rng(seed).integers(pixels.shape[-1] - side + 1, size=2) for seed in seeds
    ]
    return crop_images(pixels, torch.from_numpy(np.stack(corners)), side)


def select_memory_format(config: TrainConfig) -> torch.memory_format:
    """Return the fastest memory format for a VAE, which is channels-last except for bf16 on CPU."""
    channels_first = config.mixed_precision == "bf16" and not torch.cuda.is_available()
    return torch.contiguous_format if channels_first else torch.channels_last


def crop_images(images: Tensor, corners: Tensor, side: int) -> Tensor:
    """Crop images (B, C, H, W) to (B, C, side, side).

    `corners` (B, 2) holds the top-left corner (y, x) of each crop.
    """
    if side == images.shape[-1]:
        return images
    steps = torch.arange(side, device=images.device)
    rows = corners[:, 0, None, None] + steps[:, None]  # (B, side, 1)
    columns = corners[:, 1, None, None] + steps  # (B, 1, side)
    samples = torch.arange(len(images), device=images.device)[:, None, None]
    cut = images.permute(0, 2, 3, 1)[samples, rows, columns]  # (B, side, side, C)
    return cut.permute(0, 3, 1, 2).contiguous(memory_format=torch.channels_last)


def mse_to_psnr(error: Tensor) -> Tensor:
    """Convert the mean squared error of pixels in [-1, 1] to PSNR in dB."""
    return -10 * torch.log10(error.detach() / 4)  # the peak-to-peak range is 2


class AutoencoderTask(SimpleTask):
    """Trains an AutoencoderKL on single frames with MSE and a small KL term.

    To speed up training, the first `crop_steps` steps use crops instead of full frames. Synthetic
    frames are cropped around the object, because their background is easy to learn.
    """

    def __init__(self, config: AutoencoderTrainConfig) -> None:
        self.config = config
        self.samples = open_frame_samples(config)
        sizes = {"sample_size": config.resolution, **config.model}
        self.layout = select_memory_format(config)
        self.model = build_model(AutoencoderKL, sizes).to(memory_format=self.layout)
        factor = 2 ** (len(self.model.config.block_out_channels) - 1)
        check_crop(config.crop, factor, config.resolution)

    def batch(self, numbers: range) -> Tensor:
        """Return the frames (B, 3, H, W) in [-1, 1] for the given sample indices."""
        config = self.config
        crop = config.crop if numbers.start < config.crop_steps * config.batch_size else None
        seeds = (derive_sample_seed(config.seed, number) for number in numbers)
        if self.samples is None:
            clips = render_single_frame_clips(config.world, config.seed, numbers, config.resolution)
            pixels = stack_clip_frames(clips)
            pixels = crop_around_objects(pixels, clips, crop, seeds) if crop else pixels
        else:
            pixels = stack_frames([self.samples.sample(number) for number in numbers])
            pixels = _random_crop(pixels, crop, seeds) if crop else pixels
        return pixels.contiguous(memory_format=self.layout)

    def loss(self, batch: Tensor) -> tuple[Tensor, dict[str, Tensor]]:
        """Compute the reconstruction MSE plus the weighted KL divergence."""
        posterior = self.model.encode(batch).latent_dist
        reconstruction = self.model.decode(posterior.sample()).sample
        error = F.mse_loss(reconstruction, batch)
        divergence = posterior.kl().mean() / posterior.mean[0].numel()
        metrics = {"kl": divergence, "psnr": mse_to_psnr(error)}
        return error + self.config.kl_weight * divergence, metrics

    @torch.no_grad()
    def export(self, folder: Path) -> None:
        """Save the VAE with a scaling factor that gives its latents unit variance."""
        unseen = self.config.num_steps * self.config.batch_size
        pixels = self.batch(range(unseen, unseen + self.config.batch_size))
        latents = self.model.encode(pixels).latent_dist.mean
        self.model.register_to_config(scaling_factor=1.0 / latents.std().item())
        self.model.save_pretrained(folder / "vae")
