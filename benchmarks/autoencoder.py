"""How sharp an autoencoder is, and whether the sprite score recognizes its frames.

    python benchmarks/autoencoder.py
    python benchmarks/autoencoder.py --vae runs/sprites/encoder/final/vae --clips 324
    python benchmarks/autoencoder.py --world toys --vae src/demo_t2v/assets/toys/model/vae
    python benchmarks/autoencoder.py --vae stabilityai/sd-vae-ft-mse --images *.png

Random frames, in the sprite world with uniform angles, are encoded and decoded; the figure is the
error inside the thing.
Real clips of the scored prompts are encoded and decoded; the figures are the clips that show the
thing and the motion. Of images, the square in the centre is encoded and decoded.
"""

from __future__ import annotations

import argparse
import math
import time
from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path
from typing import get_args

import numpy as np
import torch
from diffusers import AutoencoderKL
from numpy.typing import NDArray
from PIL import Image, ImageOps
from torch import Tensor

from demo_t2v.evaluation.measurement import measure
from demo_t2v.evaluation.synthetic.benchmark import real_clip
from demo_t2v.evaluation.synthetic.prompts import list_prompts
from demo_t2v.evaluation.synthetic.score import Subject, accuracies
from demo_t2v.evaluation.synthetic.scoring import sprite_score
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.loaders.model_folder import BUILT_IN
from demo_t2v.models.autoencoder import to_pixels
from demo_t2v.synthetic import World
from demo_t2v.synthetic.sprites.renderer import render_background
from demo_t2v.synthetic.sprites.sampling import draw_pose
from demo_t2v.synthetic.toys.renderer import background as scenery
from demo_t2v.synthetic.toys.sampling import draw_clip as draw_figure

FRAMES = 256
CONTRAST = 0.08 * 255
"""Difference from the background from which on a pixel belongs to the thing."""


@torch.no_grad()
def encode(vae: AutoencoderKL, frames: NDArray[np.uint8]) -> Tensor:
    """uint8 (F, H, W, 3) to the mean latents."""
    return vae.encode(to_pixels(torch.from_numpy(frames))).latent_dist.mean


@torch.no_grad()
def decode(vae: AutoencoderKL, latents: Tensor) -> NDArray[np.uint8]:
    """Latents to uint8 (F, H, W, 3)."""
    levels = (vae.decode(latents).sample.clamp(-1, 1) + 1) * 127.5
    return levels.round().byte().permute(0, 2, 3, 1).numpy()


def reconstruct(vae: AutoencoderKL, frames: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """uint8 (F, H, W, 3), encoded and decoded."""
    return decode(vae, encode(vae, frames))


def pictures(world: World, side: int) -> Iterator[tuple[NDArray[np.uint8], NDArray[np.float32]]]:
    """Random frames (1, H, W, 3) of a world, each with its background (H, W, 3)."""
    for seed in count():
        rng = np.random.default_rng([2024, seed])
        if world == "toys":
            figure = draw_figure(rng, side, still=True)
            yield figure.frames, scenery(figure.scene, figure.night, side)
        elif (clip := draw_pose(rng, side)).truth.angle[0] != 0:  # these have uniform angles
            yield clip.frames, render_background(clip.background, side)


def psnr_of_things(vae: AutoencoderKL, world: World, side: int) -> float:
    """PSNR in dB inside the things of FRAMES frames."""
    errors: list[NDArray[np.float64]] = []
    for frames, background in islice(pictures(world, side), FRAMES):
        thing = np.abs(frames[0] - background).max(-1) > CONTRAST
        error = reconstruct(vae, frames)[0].astype(float) - frames[0]
        errors.append((error[thing] / 255) ** 2)
    return -10 * math.log10(np.concatenate(errors).mean())


def print_image(vae: AutoencoderKL, file: Path, side: int) -> None:
    """Print the PSNR of an image with this side, and the processor's seconds."""
    with Image.open(file) as image:
        square = ImageOps.fit(image.convert("RGB"), (side, side), Image.Resampling.LANCZOS)
    frames = np.array(square)[None]
    times = [time.process_time()]
    latents = encode(vae, frames)
    times.append(time.process_time())
    error = (decode(vae, latents).astype(float) - frames) / 255
    times.append(time.process_time())
    encoding, decoding = np.diff(times)
    psnr = -10 * math.log10((error**2).mean())
    print(f"{file.stem}: {psnr:.1f} dB, encoded in {encoding:.1f} s, decoded in {decoding:.1f} s")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--vae", default=BUILT_IN["sprites"] / "vae", help="folder or repository")
    parser.add_argument("--world", choices=get_args(World), default="sprites")
    parser.add_argument("--clips", type=int, default=324)
    parser.add_argument("--images", type=Path, nargs="+", default=())
    args = parser.parse_args()
    vae = AutoencoderKL.from_pretrained(args.vae, dtype=torch.float32).eval()
    side = vae.config.sample_size
    for file in args.images:
        print_image(vae, file, side)
    if args.images:
        return
    psnr = psnr_of_things(vae, args.world, side)
    print(f"{FRAMES} frames of {side}x{side}: {psnr:.2f} dB inside the things")
    if args.world == "toys":
        return
    prompts = list_prompts()[: args.clips]
    clips = (
        VideoSource(prompt.id, reconstruct(vae, real_clip(prompt, 16, side)), prompt.prompt)
        for prompt in prompts
    )
    results = measure([sprite_score(prompts)], clips, subject="real clips")
    right = accuracies(Subject.of("model", prompts, results).videos)
    things, motions = right["content"].right, right["motion"].right
    print(f"{args.clips} real clips: thing right in {things}, motion right in {motions}")


if __name__ == "__main__":
    main()
