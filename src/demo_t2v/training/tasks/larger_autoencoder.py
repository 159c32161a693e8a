"""An autoencoder with given latents.

In the sprite world they are those of a trained autoencoder for smaller frames, its teacher, so a
denoiser of the teacher's latents works with this one without changes. In the world `toys` they are
small pictures.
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

from demo_t2v.config import ConfigError
from demo_t2v.loaders.model_folder import component_folder, load_network
from demo_t2v.models.autoencoder import to_pixels
from demo_t2v.synthetic.dataset import FramePair, draw_pair
from demo_t2v.synthetic.toys.latents import CHANNELS
from demo_t2v.training.config import LargerAutoencoderTrainConfig
from demo_t2v.training.networks import build, check_crop
from demo_t2v.training.task import SimpleTask
from demo_t2v.training.tasks.autoencoder import memory_layout, psnr, windows

THING_CONTRAST: Final = 0.08
"""Pixels that differ from the background by more, in [0, 1], belong to the thing."""
LOGVAR_WEIGHT: Final = 0.01
CERTAIN: Final = -6.0
"""Log-variance of small pictures."""


@dataclass(frozen=True)
class FramePairs:
    """B frames as the teacher sees them, and as this one does. Pixels are in [-1, 1]."""

    taught: Tensor
    """(B, 3, h, w), the teacher's; in the world `toys` the latents (B, C, h, w) themselves."""
    large: Tensor
    """(B, 3, H, W), or a window of it."""
    things: Tensor
    """(B, 1, H, W), 1 where `large` shows the thing."""
    corners: Tensor
    """(B, 2), the upper left corner of the window, y and x, in latents."""


class LargerAutoencoderTask(SimpleTask):
    """Train the decoder or the encoder of an autoencoder with given latents.

    The decoder's inputs have a little noise, since a denoiser's latents have errors. The encoder
    learns the latents' means and log-variances from the frames.
    """

    def __init__(self, config: LargerAutoencoderTrainConfig) -> None:
        self.config = config
        self.teacher = _load(config.teacher) if config.teacher else None
        channels = self.teacher.config.latent_channels if self.teacher else CHANNELS
        if config.base is not None:
            self.model = _load(config.base)
        else:
            fixed = {"sample_size": config.resolution, "latent_channels": channels}
            self.model = build(AutoencoderKL, {**fixed, **config.model})
        scale = 1.0
        if self.teacher is not None:
            self.teacher.requires_grad_(False).eval()
            scale = self.teacher.config.scaling_factor
            if config.base is None:
                _copy_matching(self.teacher, self.model)
        self.model.register_to_config(scaling_factor=scale)
        self.factor: int = 2 ** (len(self.model.config.block_out_channels) - 1)
        self._check_sizes(channels)
        encoder, decoder = ("encoder", "quant_conv"), ("decoder", "post_quant_conv")
        trained = encoder if config.train == "encoder" else decoder
        for name, weight in self.model.named_parameters():
            weight.requires_grad_(name.startswith(trained))
        self.layout = memory_layout(config)
        self.model.to(memory_format=self.layout)

    @property
    def _taught_side(self) -> int:
        """Side of what the latents are made from: the teacher's frames, or small pictures."""
        if self.teacher is None:
            return self.config.resolution // self.factor
        return int(self.teacher.config.sample_size)

    def _check_sizes(self, channels: int) -> None:
        """Raise ConfigError for latents of different shapes and for wrong window sizes."""
        side, taught = self.config.resolution // self.factor, self._taught_side
        if self.teacher is not None:
            taught //= 2 ** (len(self.teacher.config.block_out_channels) - 1)
        if (own := self.model.config.latent_channels, side) != (channels, taught):
            teacher = f"its teacher {self.config.teacher}" if self.teacher else "the world toys"
            raise ConfigError(
                f"model: makes latents of {own} channels and {side}x{side}, {teacher} of "
                f"{channels} and {taught}x{taught}"
            )
        if self.config.crop is not None and self.config.train == "encoder":
            raise ConfigError("crop: an encoder needs full frames; leave it out")
        check_crop(self.config.crop, self.factor, self.config.resolution)

    def batch(self, numbers: range) -> FramePairs:
        """The frames with these numbers; windows of them in the first `crop_steps` steps."""
        cropped = self.config.crop_steps * self.config.batch_size
        crop = self.config.crop if numbers.start < cropped else None
        rngs = [np.random.default_rng([self.config.seed, number]) for number in numbers]
        world, resolution = self.config.world, self.config.resolution
        pairs = [draw_pair(world, rng, resolution, self._taught_side) for rng in rngs]
        side = crop or resolution
        corners = torch.tensor(
            [self._corner(pair, rng, side) for pair, rng in zip(pairs, rngs, strict=True)]
        )
        taught = [pair.taught for pair in pairs]
        return FramePairs(
            taught=_pixels(taught) if self.teacher else torch.from_numpy(np.stack(taught)),
            large=windows(_pixels([pair.frame for pair in pairs]), corners * self.factor, side),
            things=windows(_things(pairs), corners * self.factor, side),
            corners=corners,
        )

    def _corner(self, pair: FramePair, rng: np.random.Generator, side: int) -> list[int]:
        """The corner (y, x) in latents of a window of `side` pixels about the thing."""
        latents, window = self.config.resolution // self.factor, side // self.factor
        centre = np.array(pair.place[::-1]) * latents
        corner = np.rint(centre - window / 2 + rng.uniform(-0.7, 0.7, 2))
        clipped: list[int] = np.clip(corner, 0, latents - window).astype(int).tolist()
        return clipped

    def loss(self, batch: FramePairs) -> tuple[Tensor, dict[str, float]]:
        """The encoder's error in the latents, or the decoder's error in the frames."""
        mean, logvar = self._latents(batch.taught)
        if self.config.train == "encoder":
            large = batch.large.contiguous(memory_format=self.layout)
            posterior = self.model.encode(large).latent_dist
            scale = self.model.config.scaling_factor
            error = F.mse_loss(posterior.mean * scale, mean * scale)
            spread = F.mse_loss(posterior.logvar, logvar)
            figures = {"latent_error": error.item(), "logvar_error": spread.item()}
            return error + LOGVAR_WEIGHT * spread, figures
        rebuilt = self.model.decode(self._noisy(mean, batch)).sample
        error = (rebuilt - batch.large).float().square()
        weights = 1 + (self.config.thing_weight - 1) * batch.things
        return weighted_mean(error, weights), {
            "thing_psnr": psnr(weighted_mean(error, batch.things))
        }

    def _latents(self, taught: Tensor) -> tuple[Tensor, Tensor]:
        """The given latents (B, C, h, w) and their log-variances."""
        if self.teacher is None:
            return taught, torch.full_like(taught, CERTAIN)
        with torch.no_grad():
            posterior = self.teacher.to(taught.device).encode(taught).latent_dist
        return posterior.mean, posterior.logvar

    def _noisy(self, latents: Tensor, batch: FramePairs) -> Tensor:
        """The windows of the latents (B, C, h, w) with noise of a random strength per sample."""
        deviation = self.config.latent_noise / self.model.config.scaling_factor
        strength = deviation * torch.rand(len(latents), 1, 1, 1, device=latents.device)
        noisy = latents + strength * torch.randn_like(latents)
        seen = windows(noisy, batch.corners, batch.large.shape[-1] // self.factor)
        return seen.contiguous(memory_format=self.layout)

    @torch.no_grad()
    def export(self, folder: Path) -> None:
        """Save the autoencoder."""
        self.model.save_pretrained(folder / "vae")


def _load(folder: Path) -> AutoencoderKL:
    vae: AutoencoderKL = load_network(
        AutoencoderKL, component_folder(folder, "vae"), dtype=torch.float32
    )
    return vae


def _copy_matching(source: AutoencoderKL, target: AutoencoderKL) -> None:
    """Copy the source's tensors where names and shapes agree."""
    own, others = target.state_dict(), source.state_dict()
    matching = {k: v for k, v in others.items() if k in own and own[k].shape == v.shape}
    target.load_state_dict(matching, strict=False)


def _pixels(images: list[Any]) -> Tensor:
    """uint8 (H, W, 3) each -> (B, 3, H, W) in [-1, 1]."""
    pixels = to_pixels(torch.from_numpy(np.stack(images)))
    return pixels.contiguous(memory_format=torch.channels_last)


def _things(pairs: list[FramePair]) -> Tensor:
    """Masks (B, 1, H, W) of the things."""
    frames = torch.from_numpy(np.stack([pair.frame for pair in pairs]))
    return things_in(frames, torch.from_numpy(np.stack([pair.background for pair in pairs])))


def things_in(frames: Tensor, backgrounds: Tensor) -> Tensor:
    """Masks (N, 1, H, W): 1 where frames (N, H, W, 3) in [0, 255] are not their backgrounds."""
    differences = (frames - backgrounds).abs().amax(-1)
    return (differences > THING_CONTRAST * 255).float()[:, None]


def weighted_mean(errors: Tensor, weights: Tensor) -> Tensor:
    """The mean of errors (N, 3, H, W) with the weights (N, 1, H, W) of their pixels."""
    return (errors * weights).sum() / (3 * weights.sum())
