"""Tests for the retries and the advice of commands that run out of memory."""

import re
from unittest.mock import Mock, patch

import pytest
import torch
import typer
from diffusers import AutoencoderKLWan, WanTransformer3DModel

from demo_t2v.cli import app
from demo_t2v.config import InferenceConfig
from demo_t2v.inference import model_loading, placement, runner
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.models.unet import DemoUNet
from helpers import loras
from helpers.backbone_runs import save_wan
from helpers.in_process import run


def limit_memory(kind, method, fits):
    """Patch a method to run out of memory unless `fits` accepts its positional arguments."""
    original = getattr(kind, method)

    def limited(*args, **options):
        if not fits(*args):
            raise torch.OutOfMemoryError("CUDA out of memory.")
        return original(*args, **options)

    return patch.object(kind, method, limited)


@pytest.fixture
def move(monkeypatch):
    """A mock that records the offloading strategies which a GPU would try."""
    monkeypatch.setattr(model_loading, "list_leaner_offloads", lambda *_: ["model", "group"])
    monkeypatch.setattr(placement, "move_to_device", Mock())
    return placement.move_to_device


@pytest.mark.parametrize("command", ["generate car", "explain car", "grid --content a --motion b"])
def test_fewer_frames_fit(tmp_path, flat_folder, command):
    words = [*command.split(), "--model", flat_folder, "--steps", 1]
    with limit_memory(DemoUNet, "forward", lambda _, sample, *__: sample.shape[2] < 3):
        failed = run(tmp_path, *words)
        assert failed.returncode == 1
        assert re.search("CUDA out of memory.*--frames", failed.stderr)
        assert run(tmp_path, *words, "--frames", 2).returncode == 0


@pytest.mark.parametrize(
    ("name", "setting"),
    [
        ("generate", "--batch-size"),
        ("grid", "--batch-size"),
        ("web", "--model"),
        ("train", "`resolution`"),
        ("learn-motion", "--model"),
        ("data encode", "`resolution`"),
        ("evaluate protocol", "--batch-size"),
        ("evaluate disentanglement", "--batch-size"),
        ("evaluate videos", "--resolution"),
        ("evaluate synthetic", "DEMO_T2V_DEVICE"),
    ],
)
def test_each_command_names_its_own_settings(tmp_path, monkeypatch, name, setting):
    command = typer.main.get_command(app)
    for word in name.split():
        command = command.commands[word]
    monkeypatch.setattr(command, "callback", Mock(side_effect=MemoryError))
    for param in command.params:
        monkeypatch.setattr(param, "required", False)
    failed = run(tmp_path, *name.split())  # also checks that the command has the flags
    assert failed.returncode == 1
    assert setting in failed.stderr


def test_decoder_is_retried_once_and_fits_with_tiling(tmp_path, move):
    words = ["generate", "car", "--model", save_wan(tmp_path / "wan", experts=1)]
    words += ["--steps", 2, "--height", 16, "--width", 16, "--frames", 1]
    with limit_memory(WanTransformer3DModel, "forward", lambda *_: False):
        assert "--vae-tiling" not in run(tmp_path, *words).stderr
    with limit_memory(AutoencoderKLWan, "_decode", lambda vae, *_: vae.use_tiling):
        assert "--vae-tiling" in run(tmp_path, *words).stderr
        assert run(tmp_path, *words, "--vae-tiling").returncode == 0
    assert [call.args[2] for call in move.call_args_list] == ["model", "group", "model"]


def test_batch_size_is_restored_after_offloading(move):
    config = InferenceConfig(batch_size=2, num_frames=1, guidance_scale=1)
    generator = runner.Runner(
        loras.make_pipeline(), config, placement=placement.Placement(["none", "model"])
    )
    jobs = make_jobs([("1", "a car")], 4, 0)
    sizes = []
    with limit_memory(DemoUNet, "forward", lambda *_: move.called):
        videos = generator.generate_videos(jobs, lambda step: sizes.append(len(step.latents)))
        assert [video.job for video in videos] == jobs
    assert sizes == [1, 1, 2]
