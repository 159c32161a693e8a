"""Tests that follow the commands and advice that `train` prints."""

import re
import shutil
from unittest.mock import patch

import av
import numpy as np
import pytest
import torch
from diffusers import AutoencoderKL

from demo_t2v.config import load
from demo_t2v.data.video import write_video
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.playback import list_fps_options
from helpers import in_process
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at

pytestmark = pytest.mark.usefixtures("quick_models")

TRAIN = ("train", "--clips", "clips", "num_steps=1", "batch_size=2", "tensorboard=off")


@pytest.fixture(autouse=True)
def _clips(tmp_path):
    (tmp_path / "clips").mkdir()
    frames = np.random.default_rng(0).integers(0, 255, (4, 32, 32, 3), np.uint8)
    write_video(frames, tmp_path / "clips/dog.mp4", 24, "mp4")
    (tmp_path / "clips/dog.txt").write_text("a dog runs")


def run_out_of_memory(folder, words):
    """Return the settings that the error message names."""
    error = torch.OutOfMemoryError("CUDA out of memory.")
    with patch.object(torch.Tensor, "backward", side_effect=error):
        done = in_process.run(folder, *words)
    assert done.returncode == 1, done.stderr
    return re.findall("`(.*?)`", done.stderr.splitlines()[-1])


def test_out_of_memory_advice_can_be_followed(tmp_path, flat_folder):
    words = [*TRAIN, "--model", flat_folder, "num_frames=3", "preview_prompts=[]"]
    words += run_out_of_memory(tmp_path, words)[:2]
    assert words[-2:] == ["gradient_checkpointing=true", "gradient_accumulation=2"]
    assert run_out_of_memory(tmp_path, words) == ["num_frames", "resolution", "latents"]
    assert "clip settings" in in_process.run(tmp_path, *words, "num_frames=2").stderr
    done = in_process.run(tmp_path, *words, "num_frames=2", "latents=shorter")
    assert done.returncode == 0, done.stderr


def test_previews_and_the_printed_command_use_the_sampling_rate(tmp_path, flat_folder):
    words = "num_frames=2", "num_inference_steps=1", "train_dataset.sample_fps=24"
    done = in_process.run(tmp_path, *TRAIN, "--model", flat_folder, *words)
    assert done.stderr.endswith(" --fps 24\n")
    with av.open(str(next(tmp_path.glob("runs/clips/samples/*.mp4")))) as video:
        assert video.streams.video[0].average_rate == 24


@pytest.mark.parametrize(
    ("rates", "fps"),
    [([8], None), ([3], None), ([12, 24], None), ([4, 4], "4"), ([0.5], "1"), ([240], "120")],
)
def test_playback_rate_is_valid_and_keeps_the_official_default(rates, fps):
    keys = {"task": "denoiser", "base": "tiny", "log_dir": "run", "num_steps": 1, "lr": 1}
    datasets = [{"type": "folder", "folder": "clips", "sample_fps": rate} for rate in rates]
    config = load(AnyTrainConfig, None, ["batch_size=1"], keys | {"train_dataset": datasets})
    assert list_fps_options(config) == (["--fps", fps] if fps else [])


@pytest.mark.extended
@pytest.mark.usefixtures("small_scratch_model")
def test_from_scratch_resumes_after_running_out_of_memory_and_losing_the_hub_cache(tmp_path):
    vae, other = (AutoencoderKL(block_out_channels=(8,), norm_num_groups=4) for _ in range(2))
    hub = type("Hub", (FolderHub,), {"folder": tmp_path / "hub", "sent": []})
    words = [*TRAIN, "--from-scratch", "autoencoder=org/vae", "resolution=16", "num_frames=2"]
    words += ["preview_prompts=[]", "train_dataset.sample_fps=24", "parallel_threads=false"]
    with serve(hub) as address:
        vae.save_pretrained(hub.folder / "org/vae")
        with hub_at(address, tmp_path / "first"):
            assert in_process.run(tmp_path, *words).returncode == 0
            for folder in ("final", "demo"):
                shutil.rmtree(tmp_path / "runs/clips" / folder)
            words += run_out_of_memory(tmp_path, words)[:2]
        assert words[-2:] == ["demo.gradient_checkpointing=true", "demo.gradient_accumulation=2"]
        shutil.rmtree(tmp_path / "first")
        other.save_pretrained(hub.folder / "org/vae")
        with hub_at(address, tmp_path / "second"):
            assert "no longer has the weights" in in_process.run(tmp_path, *words).stderr
        vae.save_pretrained(hub.folder / "org/vae")
        with hub_at(address, tmp_path / "third"):
            done = in_process.run(tmp_path, *words)
    assert done.stderr.endswith(" --fps 24\n"), done.stderr
