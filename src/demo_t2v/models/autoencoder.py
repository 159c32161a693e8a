"""Conversion between frames and VAE latents."""

from __future__ import annotations

from typing import Final

import torch
from diffusers import AutoencoderKL
from einops import rearrange
from torch import Tensor, nn

from demo_t2v.core.pixel_range import check_pixel_range
from demo_t2v.models.fused_kernels import use_kernels
from demo_t2v.models.resnet import use_fused_layers
from demo_t2v.models.upsampling import use_subpixel_convs

_PIXELS_PER_POSITION: Final = 8 * 8
"""The pixels of one latent position in the official VAE, by which `use_kernels` judges a size."""
_WINDOW_FRAMES: Final = 16
"""The frames of the official UNet's window. A longer video does not make its passes larger."""


def prepare_vae(vae: AutoencoderKL | None) -> None:
    """Adapt a pipeline's VAE in place, without changing its config or weights."""
    if isinstance(vae, nn.Module):
        use_subpixel_convs(vae)
        use_fused_layers(vae)
        vars(vae).setdefault("fused_kernels", None)
        _fix_modelscope_tile_size(vae)


def _fix_modelscope_tile_size(vae: AutoencoderKL) -> None:
    """Give ModelScope's VAE tiles of 512 pixels instead of the diffusers default of 32.

    The config's `sample_size` stays unchanged, because the config is part of the model's hash.
    """
    if getattr(vae, "tile_sample_min_size", None) != 32:
        return
    widths = vae.config.get("block_out_channels", ())
    multipliers = [width / widths[0] for width in widths]
    expected = {"sample_size": 32, "layers_per_block": 2, "latent_channels": 4}
    if multipliers == [1, 2, 4, 4] and expected.items() <= vae.config.items():
        vae.tile_sample_min_size = 512
        vae.tile_latent_min_size = 64


def to_pixels(frames: Tensor) -> Tensor:
    """Convert uint8 frames (N, H, W, 3) to float32 (N, 3, H, W) in [-1, 1]."""
    return rearrange(frames, "n h w c -> n c h w").float() / 127.5 - 1


def encode_frames(vae: AutoencoderKL, frames: Tensor, chunk: int | None = None) -> Tensor:
    """Encode uint8 frames (N, H, W, 3) into scaled float32 posterior means (N, c, h, w).

    Frames are encoded in batches of size `chunk`, or all at once if `chunk` is None.
    """
    pixels = to_pixels(frames).to(vae.dtype)
    with use_kernels(vae, pixels, pixels[:, 0].numel() // _PIXELS_PER_POSITION) as pixels:
        chunks = torch.split(pixels, chunk or len(pixels))
        parts = [vae.encode(part).latent_dist.mean for part in chunks]
    means: Tensor = torch.cat(parts).float() * vae.config.scaling_factor
    return means


def encode_clips(vae: AutoencoderKL, clips: Tensor, chunk: int | None = None) -> Tensor:
    """Encode pixels (B, F, H, W, 3) in [0, 255] into scaled fp32 latent means (B, C, F, h, w)."""
    check_pixel_range(clips, "encode_clips")
    latents = encode_frames(vae, rearrange(clips, "b f h w c -> (b f) h w c"), chunk)
    return rearrange(latents, "(b f) c h w -> b c f h w", b=len(clips))


def encode_posterior(vae: AutoencoderKL, clips: Tensor) -> tuple[Tensor, Tensor]:
    """Encode uint8 clips (B, F, H, W, 3) into the posterior's mean and standard deviation.

    Both are scaled float32 tensors of shape (B, C, F, h, w).
    """
    pixels = to_pixels(rearrange(clips, "b f h w c -> (b f) h w c")).to(vae.dtype)
    with use_kernels(vae, pixels, pixels[:, 0].numel() // _PIXELS_PER_POSITION) as pixels:
        posterior = vae.encode(pixels).latent_dist
    mean, std = (
        rearrange(
            part.float() * vae.config.scaling_factor, "(b f) c h w -> b c f h w", b=len(clips)
        )
        for part in (posterior.mean, posterior.std)
    )
    return mean, std


def encode_stacked_posterior(vae: AutoencoderKL, clips: Tensor) -> Tensor:
    """Return the results of `encode_posterior` as one tensor (2, B, C, F, h, w)."""
    return torch.stack(encode_posterior(vae, clips))


def decode_clips(vae: AutoencoderKL, latents: Tensor, chunk: int | None = None) -> Tensor:
    """Decode latents (B, C, F, h, w) into float32 frames (B, F, H, W, 3) in [0, 1].

    Frames are decoded in batches of size `chunk`, or all at once if `chunk` is None.
    """
    flat = rearrange(latents, "b c f h w -> (b f) c h w") / vae.config.scaling_factor
    if flat.device.type == "cpu":  # CPU convolutions are fastest in channels-last format
        flat = flat.contiguous(memory_format=torch.channels_last)
    positions = latents[:, 0, :_WINDOW_FRAMES].numel()
    with use_kernels(vae, flat.to(vae.dtype), positions) as flat:
        decoded = [vae.decode(part).sample for part in torch.split(flat, chunk or len(flat))]
    video = rearrange(torch.cat(decoded), "(b f) c h w -> b f h w c", b=len(latents))
    return (video.float() / 2 + 0.5).clamp(0, 1)
