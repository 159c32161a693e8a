"""Tests for the training defaults that only a machine with a GPU gets."""

from unittest.mock import patch

import pytest
import torch

from demo_t2v.core.operating_system import IS_FORK_SAFE
from demo_t2v.training import lora_config
from demo_t2v.training.distributed import deepspeed_config
from demo_t2v.training.optimizers import make_ema
from demo_t2v.training.recipe import scratch_stages
from helpers import stages
from helpers.datasets import configure
from helpers.numbered_videos import write_numbered
from helpers.program import ON_GPU, ROOT, run
from helpers.systems import needs_deepspeed
from helpers.tiny_training import config


def test_fused_ema_matches_the_plain_ema(tmp_path):
    weight = torch.nn.Parameter(torch.randn(9))
    settings = config(tmp_path, ema_decay=0.9)
    plain = make_ema({"weight": weight}, settings)
    with patch.object(torch.nn.Parameter, "is_cuda", True):
        fused = make_ema({"weight": weight}, settings)
    assert (plain.foreach, fused.foreach) == (False, True)
    for _ in range(5):
        weight.data += 1
        plain.step([weight])
        fused.step([weight])
    torch.testing.assert_close(fused.shadow_params, plain.shadow_params)


@needs_deepspeed
def test_official_deepspeed_config_keeps_fp16(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(deepspeed_config, "is_cpu_training", lambda: False)
    requested = config(tmp_path, deepspeed_config=ROOT / "ds_configs/ds_config_train.json")
    merged = deepspeed_config.apply_deepspeed_config(requested, 4)
    settings, _ = deepspeed_config.build_deepspeed_settings(merged, 4)
    assert (merged.mixed_precision, settings["fp16"]["enabled"]) == ("fp16", True)
    assert "requires a GPU" not in caplog.text


def test_lora_uses_fp16_before_ampere(monkeypatch):
    monkeypatch.setattr(lora_config, "is_cpu_training", lambda: False)
    monkeypatch.setattr(lora_config, "has_native_bfloat16", lambda _: False)
    assert lora_config._choose_device_settings(False)["mixed_precision"] == "fp16"


def test_from_scratch_model_is_larger_for_the_same_time(monkeypatch):
    on_cpu = scratch_stages.choose_size(scratch_stages.count_core_minutes(30), 3600)
    monkeypatch.setattr(scratch_stages, "is_cpu_training", lambda: False)
    on_gpu = scratch_stages.choose_size(scratch_stages.count_core_minutes(30), 3600)
    assert on_gpu.min_core_minutes > on_cpu.min_core_minutes


def test_bf16_vae_has_the_same_loss_in_channels_last(tmp_path):
    settings = stages.load(tmp_path, stages.AUTOENCODER, "vae", "mixed_precision=bf16")
    losses = {}
    for has_gpu in (False, True):
        with patch.object(torch.cuda, "is_available", return_value=has_gpu):
            task = stages.prepared_task(settings)
        with torch.autocast("cpu", torch.bfloat16):
            losses[task.layout] = task.loss(task.batch(range(1)))[0].item()
    assert losses[torch.channels_last] == pytest.approx(losses[torch.contiguous_format], rel=0.05)


@pytest.mark.slow
def test_fp16_run_with_workers_previews_and_validation_resumes(world, tmp_path):
    configure(world, tmp_path, "webvid")
    words = ("train", "--config", "train.yaml", "latents=null", "mixed_precision=fp16")
    words += ("preview_prompts=[a frog]", "num_inference_steps=1", "validation_clips=1")
    words += (f"num_workers={int(IS_FORK_SAFE)}", "warmup_steps=0")
    for steps in (1, 2):
        done = run(tmp_path, *words, f"num_steps={steps}", command=ON_GPU)
        assert done.returncode == 0, done.stderr
        assert list(tmp_path.glob(f"train/samples/0000000{steps}-*.mp4"))
    assert "Resuming after step 1" in done.stderr


@pytest.mark.extended
@pytest.mark.parametrize("words", [[], ["--from-scratch", "resolution=32"]], ids=["lora", "new"])
def test_training_on_clips_runs_on_the_gpu(tmp_path, words):
    (tmp_path / "clips").mkdir()
    for name in ("frog", "dog", "cat", "car"):
        write_numbered(tmp_path / f"clips/{name}.mp4", 64, size=(64, 64))
        (tmp_path / f"clips/{name}.txt").write_text(f"a {name} jumps", "utf-8")
    short = ("num_steps=1", "batch_size=2", "preview_prompts=[]", "num_inference_steps=1")
    done = run(tmp_path, "train", "--clips", "clips", *short, *words, command=ON_GPU)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "runs/clips/final").is_dir()
