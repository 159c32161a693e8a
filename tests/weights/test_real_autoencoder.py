"""Stable Diffusion's VAE, which has the official model's VAE architecture, tested on photos."""

import re
import subprocess
from pathlib import Path

import numpy as np
import pytest
import torch
from diffusers import AutoencoderKL
from numpy.typing import NDArray
from PIL import Image, ImageOps

from demo_t2v.data.video import write_video
from demo_t2v.models.autoencoder import encode_frames
from demo_t2v.pipeline import DemoPipeline
from helpers.program import COMMAND, ENVIRONMENT, ON_GPU, ROOT, TIMEOUT, run
from helpers.reference_packages import FOLDER, needs_references
from helpers.stages import metrics

NAME = "stabilityai/sd-vae-ft-mse"
PSNR = {"astronaut.png": 23.9, "chelsea.png": 27.6, "coffee.png": 28.0, "rocket.jpg": 29.4}
"""scikit-image photos and their PSNR with plain diffusers (`benchmarks/autoencoder.py`)."""
# Run in one worker, because the `workspace` fixture takes two minutes.
pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.network, needs_references]


def photograph(name: str, width: int, height: int) -> NDArray[np.uint8]:
    """Return a center crop (H, W, 3) of a photo."""
    with Image.open(FOLDER / "skimage" / "data" / name) as image:
        size = (width, height)
        return np.array(ImageOps.fit(image.convert("RGB"), size, Image.Resampling.LANCZOS))


@pytest.fixture(scope="module")
def workspace(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run the example from the training reference on clips that pan across photos."""
    try:
        AutoencoderKL.from_pretrained(NAME)  # cache it for the subprocesses
    except OSError as error:
        pytest.skip(f"{NAME} cannot be downloaded: {error}")
    workspace = tmp_path_factory.mktemp("real")
    (workspace / "my-clips").mkdir()
    for name in ("chelsea.png", "rocket.jpg"):
        wide = photograph(name, 160, 128)
        clip = np.stack([wide[:, 2 * number :][:, :128] for number in range(16)])
        file = workspace / "my-clips" / f"{name}.mp4"
        write_video(clip, file, 8, "mp4")
        file.with_suffix(".txt").write_text("it moves to the left")
    page = (ROOT / "docs/reference/training_details.md").read_text(encoding="utf-8")
    blocks = re.findall(r"^```console\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    (example,) = (block for block in blocks if NAME in block)
    example = f"{example.rstrip()} num_steps=2"
    shell = ["bash", "-euo", "pipefail"]
    options = {"cwd": workspace, "env": ENVIRONMENT, "timeout": TIMEOUT, "capture_output": True}
    done = subprocess.run(shell, input=example, text=True, **options)
    assert done.returncode == 0, done.stderr
    return workspace


def test_reconstruction_psnr_matches_diffusers(workspace: Path) -> None:
    pipeline = DemoPipeline.from_pretrained(workspace / "runs/latents/final")
    for name, expected in PSNR.items():
        frame = photograph(name, 256, 256)
        with torch.no_grad():
            latents = encode_frames(pipeline.vae, torch.from_numpy(frame)[None])
            decoded = pipeline.decode_latents(latents[:, :, None])[0, 0]
        error = decoded.numpy() - frame / 255
        assert -10 * np.log10((error**2).mean()) == pytest.approx(expected, abs=0.1), name


def frames(folder: Path) -> NDArray[np.float64]:
    """Read all frames from a folder of PNG files."""
    return np.stack([np.asarray(Image.open(file), float) for file in sorted(folder.rglob("*.png"))])


def test_gpu_and_cpu_give_the_same_losses_and_frames(workspace: Path) -> None:
    losses = []
    for device, command in (("cpu", COMMAND), ("gpu", ON_GPU)):
        sizes = ("resolution=64", "num_frames=2", f"log_dir={device}", f"latents=latents-{device}")
        words = ("train", "--config", "latents.yaml", "num_steps=2")
        trained = run(workspace, *words, *sizes, command=command)
        assert trained.returncode == 0, trained.stderr
        losses += [line["loss"] for line in metrics(workspace / device)]
        words = ("generate", "a cat", "--model", "cpu/final", "--dtype", "float32", "--steps", 1)
        generated = run(
            workspace, *words, "--format", "png", "--out", f"{device}/video", command=command
        )
        assert generated.returncode == 0, generated.stderr
    assert losses == pytest.approx([losses[0]] * 2, rel=1e-4)
    assert frames(workspace / "cpu/video").shape == (2, 64, 64, 3)
    assert np.abs(frames(workspace / "gpu/video") - frames(workspace / "cpu/video")).max() <= 1
