"""Measure how far bfloat16 is from float32 on a CPU, in 8-bit levels.

    python benchmarks/precision.py VIDEO

The built-in models generate the same seeded videos in both dtypes. Stable Diffusion's VAE, which
has the architecture of the official VAE, decodes the latents of the first frames of VIDEO.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from diffusers import AutoencoderKL
from torch import Tensor
from torch.nn import functional as F

from demo_t2v import DemoPipeline
from demo_t2v.data.video import read_video

PROMPTS = {
    "tiny": ["a dog runs in the park", "a cat jumps", "a man walks to the left", "a horse runs"],
    "sprites": ["a car moves to the left", "a fish falls", "a pear grows", "a car spins"],
}
VAE, VAE_FRAMES = "stabilityai/sd-vae-ft-mse", 4
SEEDS = 8
DTYPES = (torch.float32, torch.bfloat16)


def generate(model: str, dtype: torch.dtype) -> Tensor:
    """Return the frames of `SEEDS` videos per prompt, in [0, 1]."""
    pipeline = DemoPipeline.from_pretrained(model, dtype=dtype)
    pipeline.set_progress_bar_config(disable=True)
    prompts = PROMPTS[model]
    shape = pipeline(prompts, num_inference_steps=1, output_type="latent").frames.shape
    noises = torch.randn(SEEDS, *shape, generator=torch.Generator().manual_seed(1))
    return torch.cat([pipeline(prompts, latents=n, output_type="pt").frames for n in noises])


def encode(video: Path) -> Tensor:
    """Return the scaled latents (1, C, F, h, w) of the first frames, at 256x256."""
    frames = torch.as_tensor(read_video(video)[0][:VAE_FRAMES]).permute(0, 3, 1, 2) / 127.5 - 1
    vae = AutoencoderKL.from_pretrained(VAE)
    latents = vae.encode(F.interpolate(frames, 256, mode="bilinear")).latent_dist.mode()
    return vae.config.scaling_factor * latents.transpose(0, 1)[None]


def decode(latents: Tensor, dtype: torch.dtype) -> Tensor:
    """Decode through a pipeline, which applies our changes to the VAE."""
    pipeline = DemoPipeline.from_pretrained("sprites", dtype=dtype)
    pipeline.vae = AutoencoderKL.from_pretrained(VAE, dtype=dtype)
    return pipeline.decode_latents(latents)


def print_row(name: str, exact: Tensor, rounded: Tensor) -> None:
    """Print the mean absolute error, with its standard error over the videos."""
    errors = 255 * (exact.float() - rounded.float()).abs().flatten(1).mean(1)
    spread = f" ± {errors.std() / len(errors) ** 0.5:.3f}" if len(errors) > 1 else ""
    print(f"| {name} | {errors.mean():.3f}{spread} |", flush=True)


@torch.no_grad()
def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("video", type=Path, help="any real footage")
    latents = encode(parser.parse_args().video)
    print("| Model | Mean absolute error |\n|---|--:|")
    for model in PROMPTS:
        print_row(model, *(generate(model, dtype) for dtype in DTYPES))
    print_row(VAE, *(decode(latents, dtype) for dtype in DTYPES))


if __name__ == "__main__":
    main()
