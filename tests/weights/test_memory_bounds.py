"""Memory estimates warn, and only lower bounds refuse a run."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image

from demo_t2v.config import InferenceConfig
from demo_t2v.core import host_resources
from demo_t2v.core.errors import ConfigError, ModelError, UserError
from demo_t2v.core.messages import format_bytes, warn_once
from demo_t2v.data.video import write_video
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.sources import check_datasets_fit
from demo_t2v.weights import memory
from demo_t2v.weights.resolve import resolve
from helpers.host_memory import limit_ram
from helpers.live_bytes import LiveBytes


@pytest.fixture(autouse=True)
def _fixed_swap(monkeypatch):
    monkeypatch.setattr(host_resources, "HAS_GROWING_SWAP", False)
    warn_once.cache_clear()


@pytest.mark.slow
@pytest.mark.parametrize(("name", "frames"), [("tiny", 1), ("tiny", 32), ("sprites", 4)])
def test_video_that_fits_is_not_refused(monkeypatch, name, frames):
    options = {"num_frames": frames, "window_frames": 32, "height": 64, "width": 64}
    options |= {"num_inference_steps": 1, "guidance_scale": 1, "decode_chunk_size": 1}
    pipeline = DemoPipeline.from_pretrained(name)
    with torch.no_grad(), LiveBytes() as counted:
        latents = pipeline("a car", output_type="latent", **options).frames
        pipeline.decode_latents(latents[:, :, :1])
    model = resolve(name)
    config = model.resolve_config(InferenceConfig(device="cpu", dtype="float32", **options))
    limit_ram(monkeypatch, counted.peak)
    memory.check_video_fits(model, config)
    limit_ram(monkeypatch, counted.peak // 10)
    with pytest.raises(ConfigError, match="needs at least"):
        memory.check_video_fits(model, config)


def test_offloaded_weights_are_refused_only_if_they_are_converted(flat_folder, monkeypatch, caplog):
    model = resolve(str(flat_folder))
    ram = memory.count_weight_bytes(model, InferenceConfig(dtype="bfloat16")) // 2
    limit_ram(monkeypatch, ram)
    plan = memory.MemoryPlan(1, offload="sequential")
    memory.check_ram(model, InferenceConfig(dtype="float32"), plan)
    assert format_bytes(ram) in caplog.text
    with pytest.raises(ModelError, match="RAM"):
        memory.check_ram(model, InferenceConfig(dtype="bfloat16"), plan)


def test_frames_of_cached_clips_do_not_have_to_fit(tmp_path, monkeypatch, caplog):
    limit_ram(monkeypatch, 1000)
    keys = {"task": "denoiser", "base": "tiny", "train_dataset": {"type": "sprites"}, "lr": 1}
    config = DenoiserTrainConfig(**keys, log_dir="run", latents=tmp_path, num_steps=1, batch_size=1)
    with pytest.raises(UserError, match="Reduce `resolution`"):
        check_datasets_fit(config)
    (tmp_path / "00000.latents.safetensors").touch()
    check_datasets_fit(config)
    assert "If memory runs out" in caplog.text


def test_swap_space_can_grow_into_the_free_disk_space(monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=5))
    assert host_resources.exceeds_memory(11, 10)
    monkeypatch.setattr(host_resources, "HAS_GROWING_SWAP", True)
    assert not host_resources.exceeds_memory(15, 10)
    assert host_resources.exceeds_memory(16, 10)


@pytest.mark.parametrize("on_cpu", [True, False])
@pytest.mark.parametrize("buckets", [{}, {"aspect_ratio_buckets": True}, {"frame_buckets": [4]}])
def test_longest_clip_of_a_folder_has_to_fit(tmp_path, monkeypatch, caplog, buckets, on_cpu):
    limit_ram(monkeypatch, 64 * 64 * 3 * 4)  # one frame
    monkeypatch.setattr("demo_t2v.training.data.sources.is_cpu_training", lambda: on_cpu)
    Image.new("RGB", (32, 32)).save(tmp_path / "a.jpg")
    (tmp_path / "a.txt").write_text("a dog", "utf-8")
    keys = {"task": "denoiser", "base": "tiny", "lr": 1, "num_steps": 1, "batch_size": 1}
    dataset = {"type": "folder", "folder": tmp_path, "sample_fps": 8, **buckets}
    config = DenoiserTrainConfig(**keys, log_dir="run", train_dataset=dataset)
    check_datasets_fit(config)
    assert "of memory" not in caplog.text
    write_video(np.zeros((16, 32, 32, 3), np.uint8), tmp_path / "b.mp4", 8)
    (tmp_path / "b.txt").write_text("a dog runs", "utf-8")
    with pytest.raises(UserError, match="16 frames at 64x64"):
        check_datasets_fit(config)
