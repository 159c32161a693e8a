"""Measure a VAE's reconstruction quality, and whether the classifier recognizes its output.

    python benchmarks/autoencoder.py
    python benchmarks/autoencoder.py --vae runs/sprites/encoder/final/vae --clips 324
    python benchmarks/autoencoder.py --dataset toys --vae src/demo_t2v/assets/toys/model/vae
    python benchmarks/autoencoder.py --vae stabilityai/sd-vae-ft-mse --images *.png

The benchmark reconstructs random frames and reports the PSNR inside the character. For `sprites`,
the objects have uniformly distributed angles, and the rendered clips of the benchmark prompts are
also reconstructed and classified. With `--images`, it reconstructs a center crop of each image
instead.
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

from demo_t2v.evaluation.measurement import compute_metrics
from demo_t2v.evaluation.synthetic.benchmark import render_reference
from demo_t2v.evaluation.synthetic.prompts import list_prompts
from demo_t2v.evaluation.synthetic.score import SourceScores, compute_accuracies
from demo_t2v.evaluation.synthetic.scoring import make_accuracy_metric
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.models.autoencoder import to_pixels
from demo_t2v.synthetic import DatasetName
from demo_t2v.synthetic.sprites.sampling import sample_static_clip
from demo_t2v.synthetic.toys.sampling import sample_toy_clip

FRAMES = 256
CONTRAST = 0.08 * 255
"""Difference from the background above which a pixel belongs to the character."""


@torch.no_grad()
def encode(vae: AutoencoderKL, frames: NDArray[np.uint8]) -> Tensor:
    """Encode uint8 frames (F, H, W, 3) to the mean of their latent distribution."""
    return vae.encode(to_pixels(torch.from_numpy(frames))).latent_dist.mean


@torch.no_grad()
def decode(vae: AutoencoderKL, latents: Tensor) -> NDArray[np.uint8]:
    """Decode latents to uint8 frames (F, H, W, 3)."""
    levels = (vae.decode(latents).sample.clamp(-1, 1) + 1) * 127.5
    return levels.round().byte().permute(0, 2, 3, 1).numpy()


def reconstruct(vae: AutoencoderKL, frames: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Encode and decode uint8 frames (F, H, W, 3)."""
    return decode(vae, encode(vae, frames))


def sample_frames(
    dataset: DatasetName, size: int
) -> Iterator[tuple[NDArray[np.uint8], NDArray[np.float32]]]:
    """Yield random frames (1, H, W, 3), each with its background (H, W, 3)."""
    for seed in count():
        rng = np.random.default_rng([2024, seed])
        if dataset == "toys":
            toy = sample_toy_clip(rng, size, still=True)
            yield toy.frames, toy.render_background(size)
        elif (clip := sample_static_clip(rng, size)).truth.angle[
            0
        ] != 0:  # rotated poses have uniform angles
            yield clip.frames, clip.render_background(size)


def measure_foreground_psnr(vae: AutoencoderKL, dataset: DatasetName, size: int) -> float:
    """Compute the PSNR in dB inside the characters of `FRAMES` frames."""
    errors: list[NDArray[np.float64]] = []
    for frames, background in islice(sample_frames(dataset, size), FRAMES):
        mask = np.abs(frames[0] - background).max(-1) > CONTRAST
        error = reconstruct(vae, frames)[0].astype(float) - frames[0]
        errors.append((error[mask] / 255) ** 2)
    return -10 * math.log10(np.concatenate(errors).mean())


def report_image(vae: AutoencoderKL, file: Path, size: int) -> None:
    """Print the PSNR of an image at the given size, and the CPU time to encode and decode it."""
    with Image.open(file) as image:
        square = ImageOps.fit(image.convert("RGB"), (size, size), Image.Resampling.LANCZOS)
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
    parser.add_argument("--vae", default=BUILT_IN["sprites"] / "vae", help="Folder or Hub id.")
    parser.add_argument("--dataset", "--world", choices=get_args(DatasetName), default="sprites")
    parser.add_argument("--clips", type=int, default=324)
    parser.add_argument("--images", type=Path, nargs="+", default=())
    args = parser.parse_args()
    vae = AutoencoderKL.from_pretrained(args.vae, dtype=torch.float32).eval()
    size = vae.config.sample_size
    for file in args.images:
        report_image(vae, file, size)
    if args.images:
        return
    psnr = measure_foreground_psnr(vae, args.dataset, size)
    print(f"{FRAMES} frames of {size}x{size}: {psnr:.2f} dB inside the characters")
    if args.dataset == "toys":
        return
    prompts = list_prompts()[: args.clips]
    clips = (
        VideoSource(prompt.id, reconstruct(vae, render_reference(prompt, 16, size)), prompt.prompt)
        for prompt in prompts
    )
    results = compute_metrics([make_accuracy_metric(prompts)], clips, subject="real clips")
    accuracy = compute_accuracies(SourceScores.from_results("model", prompts, results).videos)
    things, motions = accuracy["content"].right, accuracy["motion"].right
    print(f"{args.clips} real clips: object correct in {things}, motion correct in {motions}")


if __name__ == "__main__":
    main()
