"""Train a VAE to match a given latent space.

For the `sprites` dataset, the target latents come from a lower-resolution teacher VAE, so a UNet
trained on the teacher's latents works with the new VAE unchanged. For the `toys` dataset, the
target latents are low-resolution images rendered by the dataset.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from diffusers import AutoencoderKL
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.core.errors import ConfigError
from demo_t2v.models.autoencoder import to_pixels
from demo_t2v.synthetic.dataset import DistillationPair, get_dataset
from demo_t2v.training.config import VaeDistillationTrainConfig
from demo_t2v.training.data.features import load_model_vae
from demo_t2v.training.networks import build_model, check_crop
from demo_t2v.training.task import SimpleTask
from demo_t2v.training.tasks.autoencoder import crop_images, mse_to_psnr, select_memory_format

FOREGROUND_THRESHOLD: Final = 0.08
"""A pixel belongs to the foreground if it differs from the background by more than this value, on a
scale of 0 to 1."""
LOGVAR_WEIGHT: Final = 0.01
RENDERED_LOGVAR: Final = -6.0
"""Target log-variance for rendered latents."""


@dataclass(frozen=True)
class FramePairs:
    """A batch of B frames at the teacher's resolution and at full resolution, in [-1, 1]."""

    taught: Tensor
    """Teacher inputs (B, 3, h, w). For `toys`, the target latents (B, C, h, w)."""
    large: Tensor
    """Full-resolution frames (B, 3, H, W), or crops of them."""
    things: Tensor
    """Foreground masks (B, 1, H, W) for `large`."""
    corners: Tensor
    """Top-left corner (y, x) of each crop in latent coordinates, shape (B, 2)."""


class VaeDistillationTask(SimpleTask):
    """Trains the decoder or the encoder of a VAE against fixed target latents.

    A small amount of noise is added to the decoder's inputs, because the latents that a UNet
    generates are imperfect. The encoder learns to predict the means and log-variances of the target
    latents.
    """

    def __init__(self, config: VaeDistillationTrainConfig) -> None:
        self.config = config
        self.teacher = load_model_vae(config.teacher) if config.teacher else None
        self.dataset = get_dataset(config.world)
        channels = (self.teacher.config if self.teacher else self.dataset).latent_channels
        assert channels is not None
        if config.base is not None:
            self.model = load_model_vae(config.base)
        else:
            fixed = {"sample_size": config.resolution, "latent_channels": channels}
            self.model = build_model(AutoencoderKL, {**fixed, **config.model})
        scale = 1.0
        if self.teacher is not None:
            self.teacher.requires_grad_(False).eval()
            scale = self.teacher.config.scaling_factor
            if config.base is None:
                _copy_matching_weights(self.teacher, self.model)
        self.model.register_to_config(scaling_factor=scale)
        self.factor: int = 2 ** (len(self.model.config.block_out_channels) - 1)
        self._check_sizes(channels)
        encoder, decoder = ("encoder", "quant_conv"), ("decoder", "post_quant_conv")
        trained = encoder if config.train == "encoder" else decoder
        for name, weight in self.model.named_parameters():
            weight.requires_grad_(name.startswith(trained))
        self.layout = select_memory_format(config)
        self.model.to(memory_format=self.layout)

    @property
    def _target_size(self) -> int:
        """Resolution of the teacher's input, or of the rendered latents if there is no teacher."""
        if self.teacher is None:
            return self.config.resolution // self.factor
        return int(self.teacher.config.sample_size)

    def _check_sizes(self, channels: int) -> None:
        """Raise ConfigError if the latent shape does not match the target or `crop` is invalid."""
        side, target_side = self.config.resolution // self.factor, self._target_size
        if self.teacher is not None:
            target_side //= 2 ** (len(self.teacher.config.block_out_channels) - 1)
        if (vae_channels := self.model.config.latent_channels, side) != (channels, target_side):
            teacher = f"the teacher {self.config.teacher}" if self.teacher else "the toys dataset"
            raise ConfigError(
                f"The VAE defined in `model` produces {vae_channels}x{side}x{side} latents, but "
                f"{teacher} produces {channels}x{target_side}x{target_side} latents. The shapes "
                "must match."
            )
        if self.config.crop is not None and self.config.train == "encoder":
            raise ConfigError(
                "`crop` is not supported when training the encoder, which needs full frames. "
                "Remove the option."
            )
        check_crop(self.config.crop, self.factor, self.config.resolution)

    def batch(self, numbers: range) -> FramePairs:
        """Render the frames for the given sample indices.

        During the first `crop_steps` steps, the frames are cropped around the object.
        """
        cropped = self.config.crop_steps * self.config.batch_size
        crop = self.config.crop if numbers.start < cropped else None
        rngs = [np.random.default_rng([self.config.seed, number]) for number in numbers]
        resolution = self.config.resolution
        pairs = [self.dataset.sample_frame_pair(rng, resolution, self._target_size) for rng in rngs]
        side = crop or resolution
        corners = torch.tensor(
            [
                self._sample_crop_corner(pair, rng, side)
                for pair, rng in zip(pairs, rngs, strict=True)
            ]
        )
        taught = [pair.taught for pair in pairs]
        return FramePairs(
            taught=_stack_images(taught) if self.teacher else torch.from_numpy(np.stack(taught)),
            large=crop_images(
                _stack_images([pair.frame for pair in pairs]), corners * self.factor, side
            ),
            things=crop_images(_compute_masks(pairs), corners * self.factor, side),
            corners=corners,
        )

    def _sample_crop_corner(
        self, pair: DistillationPair, rng: np.random.Generator, side: int
    ) -> list[int]:
        """Sample the corner (y, x), in latent coordinates, of a crop around the object.

        `side` is the size of the crop in pixels.
        """
        latents, window = self.config.resolution // self.factor, side // self.factor
        center = np.array(pair.place[::-1]) * latents
        corner = np.rint(center - window / 2 + rng.uniform(-0.7, 0.7, 2))
        clipped: list[int] = np.clip(corner, 0, latents - window).astype(int).tolist()
        return clipped

    def loss(self, batch: FramePairs) -> tuple[Tensor, dict[str, Tensor]]:
        """Compute the encoder's latent loss or the decoder's reconstruction loss."""
        mean, logvar = self._compute_target_latents(batch.taught)
        if self.config.train == "encoder":
            large = batch.large.contiguous(memory_format=self.layout)
            posterior = self.model.encode(large).latent_dist
            scale = self.model.config.scaling_factor
            error = F.mse_loss(posterior.mean * scale, mean * scale)
            logvar_error = F.mse_loss(posterior.logvar, logvar)
            metrics = {"latent_error": error, "logvar_error": logvar_error}
            return error + LOGVAR_WEIGHT * logvar_error, metrics
        reconstruction = self.model.decode(self._add_noise_and_crop(mean, batch)).sample
        error = (reconstruction - batch.large).float().square()
        weights = 1 + (self.config.thing_weight - 1) * batch.things
        return weighted_mean(error, weights), {
            "thing_psnr": mse_to_psnr(weighted_mean(error, batch.things))
        }

    def _compute_target_latents(self, taught: Tensor) -> tuple[Tensor, Tensor]:
        """Return the target latents (B, C, h, w) and their log-variances."""
        if self.teacher is None:
            return taught, torch.full_like(taught, RENDERED_LOGVAR)
        with torch.no_grad():
            posterior = self.teacher.to(taught.device).encode(taught).latent_dist
        return posterior.mean, posterior.logvar

    def _add_noise_and_crop(self, latents: Tensor, batch: FramePairs) -> Tensor:
        """Add noise to latents (B, C, h, w), with a random strength per sample, then crop them."""
        deviation = self.config.latent_noise / self.model.config.scaling_factor
        strength = deviation * torch.rand(len(latents), 1, 1, 1, device=latents.device)
        noisy = latents + strength * torch.randn_like(latents)
        cropped = crop_images(noisy, batch.corners, batch.large.shape[-1] // self.factor)
        return cropped.contiguous(memory_format=self.layout)

    @torch.no_grad()
    def export(self, folder: Path) -> None:
        """Save the VAE."""
        self.model.save_pretrained(folder / "vae")


def _copy_matching_weights(source: AutoencoderKL, target: AutoencoderKL) -> None:
    """Copy every tensor from `source` whose name and shape match a tensor in `target`."""
    target_state = target.state_dict()
    matching = {
        name: tensor
        for name, tensor in source.state_dict().items()
        if name in target_state and target_state[name].shape == tensor.shape
    }
    target.load_state_dict(matching, strict=False)


def _stack_images(images: list[Any]) -> Tensor:
    """Stack uint8 images (H, W, 3) into a tensor (B, 3, H, W) in [-1, 1]."""
    pixels = to_pixels(torch.from_numpy(np.stack(images)))
    return pixels.contiguous(memory_format=torch.channels_last)


def _compute_masks(pairs: list[DistillationPair]) -> Tensor:
    """Compute the foreground masks (B, 1, H, W)."""
    frames = torch.from_numpy(np.stack([pair.frame for pair in pairs]))
    return compute_foreground_masks(
        frames, torch.from_numpy(np.stack([pair.background for pair in pairs]))
    )


def compute_foreground_masks(frames: Tensor, backgrounds: Tensor) -> Tensor:
    """Compute foreground masks (N, 1, H, W) from frames (N, H, W, 3) in [0, 255]."""
    differences = (frames - backgrounds).abs().amax(-1)
    return (differences > FOREGROUND_THRESHOLD * 255).float()[:, None]


def weighted_mean(errors: Tensor, weights: Tensor) -> Tensor:
    """Average errors (N, 3, H, W) using per-pixel weights (N, 1, H, W)."""
    return (errors * weights).sum() / (3 * weights.sum())
