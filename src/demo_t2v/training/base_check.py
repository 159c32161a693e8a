"""Check whether a model's VAE or vocabulary is unsuitable for the user's clips."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import numpy as np
import torch
from diffusers import AutoencoderKL
from torch import Tensor

from demo_t2v.conditioning.vocabulary import Vocabulary, tokenize
from demo_t2v.core.devices import get_process_device
from demo_t2v.core.shell import join_command
from demo_t2v.data.clips.source import CaptionedClip, ClipSource
from demo_t2v.models.autoencoder import decode_clips, encode_clips
from demo_t2v.models.linear_autoencoder import LinearAutoencoder
from demo_t2v.training.config import DenoiserTrainConfig, ShardsDatasetConfig
from demo_t2v.training.data.features import load_model_vae
from demo_t2v.training.data.sources import open_clip_source

NUM_FRAMES: Final = 8
"""Number of frames used to measure the VAE's reconstruction quality."""
NUM_CAPTIONS: Final = 32
MIN_TRAINED_PSNR: Final = 27.0
"""Minimum acceptable PSNR for a trained VAE. A small trained VAE reaches about 31 dB on its own
dataset and 18 to 26 dB on other footage. Linear VAEs are checked against the lower threshold
`MIN_PSNR` instead, because they are not specialized to one dataset."""
MAX_UNKNOWN_FRACTION: Final = 0.25
"""Maximum fraction of caption words that may be outside the model's vocabulary. Above this
fraction, the model cannot reliably tell the captions apart."""
MIN_PSNR: Final = 22.0
"""Minimum acceptable PSNR in dB. Below this value, reconstructions no longer resemble the original
frames."""


def diagnose_base_model(config: DenoiserTrainConfig, clips: Path) -> str | None:
    """Return a warning if the base model cannot learn the clips, or None if it can.

    Only models with a limited vocabulary are checked, because a model with an open vocabulary also
    has a general-purpose VAE.
    """
    dataset = config.datasets[0]
    vocabulary = Vocabulary.read(config.base) if config.base else None
    if vocabulary is None or isinstance(dataset, ShardsDatasetConfig):
        return None
    square = dataset.model_copy(update={"aspect_ratio_buckets": False, "frame_buckets": ()})
    source = open_clip_source(config.model_copy(update={"num_frames": 1}), square)
    stills = sample_single_frame_clips(source, min(NUM_CAPTIONS, max(NUM_FRAMES, len(source))))
    problems = []

    frames = stack_first_frames(stills[:: len(stills) // NUM_FRAMES][:NUM_FRAMES])
    vae = load_model_vae(config.autoencoder).to(get_process_device())
    psnr = measure_psnr(vae, frames)
    is_distorted = psnr < (MIN_PSNR if isinstance(vae, LinearAutoencoder) else MIN_TRAINED_PSNR)
    if is_distorted:
        problems.append(f"its VAE reconstructs the frames at only {psnr:.1f} dB")

    words = [word for still in stills for word in tokenize(still.caption)]
    unknown = sum(bool(vocabulary.find_unknown_words(word)) for word in words) / max(1, len(words))
    if unknown > MAX_UNKNOWN_FRACTION:
        problems.append(f"{unknown:.0%} of the words in the captions are outside its vocabulary")

    if not problems:
        return None
    scratch = _format_train_command(config, clips, "scratch", "--from-scratch")
    official = _format_train_command(config, clips, "official", "--model", "Ryan-PR/DEMO")
    verdict = "cannot" if is_distorted else "is unlikely to"
    return (
        f"The base model {verdict} learn these clips: {', and '.join(problems)}. Train a new model "
        f"with `{scratch}`, or train a LoRA for the official model on a GPU with `{official}`."
    )


def _format_train_command(
    config: DenoiserTrainConfig, clips: Path, suffix: str, *options: str
) -> str:
    """Format a command that starts a separate run on the same clips and captions."""
    name = re.sub(r"[^\w-]+", "-", f"{config.log_dir.name}-{suffix}", flags=re.ASCII).lstrip("-_")
    command = ["demo-t2v", "train", "--clips", str(clips), *options, "--name", name]
    for key in ("caption", "captions", "path_column", "caption_column", "time_columns"):
        if value := getattr(config.datasets[0], key, None):
            command += [f"--{key.replace('_', '-')}", str(value)]
    return join_command(command)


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
