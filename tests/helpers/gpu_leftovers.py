"""What failed batches, previews and distillation leave on the simulated GPU."""

import gc
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from PIL import Image

from demo_t2v.config import InferenceConfig
from demo_t2v.inference.batch_errors import CancelledError
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import plan_and_load
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.sample_videos import PreviewGenerator
from demo_t2v.training.trainer import train
from demo_t2v.weights.resolve import resolve
from fake_gpu import KIND, gpu
from helpers.short_runs import DISTILLED, UNET, make_config
from helpers.stages import prepared_task

SMALL = {"height": 16, "width": 16, "num_frames": 1, "num_inference_steps": 1, "guidance_scale": 1}


def count_leftover_bytes(model: str, offload: str, layer: str, error: type[Exception]) -> int:
    """Return the VRAM that a batch leaves allocated if `layer` raises an error."""
    config = InferenceConfig(model=model, offload=offload, dtype="float32", **SMALL)
    runner = plan_and_load(resolve(model), config)
    failures = []

    def fail(*_: Any) -> None:
        failures.append(layer)
        raise error

    component, _, name = layer.partition(".")
    getattr(runner.pipeline, component).get_submodule(name).register_forward_hook(fail)
    gc.collect()
    before = gpu.memory_allocated()
    with suppress(CancelledError):
        runner.run([make_jobs([("1", "a dog")], 1, 0)], type)
    assert failures
    return gpu.memory_allocated() - before


def list_attempted_sizes(model: str, layer: str) -> list[int]:
    """List the batch sizes that reach `layer`, which fits one frame, in two batches of two."""
    config = InferenceConfig(model=model, dtype="float32", **SMALL)
    runner = plan_and_load(resolve(model), config)
    sizes = []

    def limit(_layer: Any, inputs: Any) -> None:
        sizes.append(len(inputs[0]))
        if sizes[-1] > 1:
            raise torch.OutOfMemoryError

    component, _, name = layer.partition(".")
    getattr(runner.pipeline, component).get_submodule(name).register_forward_pre_hook(limit)
    runner.run([make_jobs([("1", "a dog")], 2, 0)] * 2, type)
    return sizes


def list_idle_models_on_gpu(base: str, distill: bool) -> list[list[str]]:
    """List the unused models on the GPU after a step, previews, failed previews and an export."""
    keys = UNET | {"base": base, "batch_size": 1, "num_inference_steps": 1, "guidance_scale": 1}
    keys |= {"preview_prompts": ["a car"], "latents": "cache", "encode_text": True}
    keys["train_dataset"] = {"type": "folder", "folder": "photos"}
    config = make_config(keys | (DISTILLED if distill else {}), Path(), Path(f"run-{distill}"))
    task = prepared_task(config)
    idle = {"cached content_encoder": task.condition.content_encoder}
    if distill:
        names = ("content_encoder", "motion_encoder", "vae")
        idle |= {name: getattr(task.teacher, name) for name in names}
    seen = []

    def record() -> None:
        seen.append([name for name, network in idle.items() if network.device.type == KIND])

    for _ in train(task, config):
        record()
        assert list(PreviewGenerator(task, config).finish())
        record()
        with (
            patch.object(DemoPipeline, "decode_latents", side_effect=torch.OutOfMemoryError),
            pytest.raises(torch.OutOfMemoryError),
        ):
            list(PreviewGenerator(task, config).finish())
        record()
        assert all(weight.device.type == KIND for weight in task.model.parameters())
    if distill:  # the final previews of a sharded run load a second teacher
        idle["teacher"] = task.teacher.unet
        record()
    return seen


def observe_leftovers(demo: str, wan: str) -> dict[str, Any]:
    Path("photos").mkdir()
    Image.new("RGB", (16, 16)).save("photos/car.png")
    Path("photos/car.txt").write_text("a car", encoding="utf-8")
    failures = {
        "Wan VAE": (wan, "model", "vae.decoder.conv_out", torch.OutOfMemoryError),
        "Wan block": (wan, "group", "transformer.blocks.0.ffn", torch.OutOfMemoryError),
        "Wan canceled": (wan, "model", "transformer.proj_out", CancelledError),
        "DEMO UNet": (demo, "model", "unet.conv_in", torch.OutOfMemoryError),
        "DEMO VAE": (demo, "model", "vae.decoder.conv_in", torch.OutOfMemoryError),
    }
    return {
        "leftover_bytes": {name: count_leftover_bytes(*case) for name, case in failures.items()},
        "denoised_sizes": list_attempted_sizes(demo, "unet.conv_in"),
        "decoded_sizes": list_attempted_sizes(demo, "vae.decoder.conv_in"),
        "idle_in_training": list_idle_models_on_gpu(demo, distill=False),
        "idle_in_distillation": list_idle_models_on_gpu(demo, distill=True),
    }
