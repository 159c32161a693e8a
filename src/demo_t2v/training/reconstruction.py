"""Measure a VAE's reconstruction quality, which bounds the quality of generated videos."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import numpy as np
import torch
from diffusers import AutoencoderKL
from torch import Tensor

from demo_t2v.data.clips.source import CaptionedClip, ClipSource
from demo_t2v.models.autoencoder import decode_clips, encode_clips

MIN_PSNR: Final = 22.0
"""Minimum acceptable PSNR in dB. Below this value, reconstructions no longer resemble the original
frames."""


def sample_single_frame_clips(source: ClipSource, count: int, seed: int = 0) -> list[CaptionedClip]:
    """Sample `count` evenly spaced clips from a source of single-frame clips."""
    return [source.clip(n * len(source) // count, seed * count + n) for n in range(count)]


def stack_first_frames(stills: Sequence[CaptionedClip]) -> Tensor:
    """Stack the first frame of each clip into a uint8 tensor (N, H, W, 3)."""
    return torch.from_numpy(np.stack([still.frames[0] for still in stills]))


@torch.no_grad()
def measure_psnr(vae: AutoencoderKL, frames: Tensor) -> float:
    """Return the PSNR in dB of the VAE's reconstruction of uint8 frames (N, H, W, 3)."""
    clip = frames[None].to(vae.device)
    rebuilt = decode_clips(vae, encode_clips(vae, clip, chunk=8), chunk=8)
    return -10 * math.log10(max(float((rebuilt - clip / 255).square().mean()), 1e-10))
