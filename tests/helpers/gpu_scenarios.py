"""Runs the scenarios of `test_memory_on_gpu.py` and writes what it saw to `seen.json`."""

import gc
import json
import logging
import re
import sys
from dataclasses import replace
from logging.handlers import BufferingHandler
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import diffusers
import numpy as np
import torch
import yaml
from packaging.version import Version
from PIL import Image

import official_sizes
from demo_t2v.backbones import specs
from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import ModelError
from demo_t2v.data.video import write_video
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import plan_and_load
from demo_t2v.inference.runner import Runner
from demo_t2v.models import lora_layers
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.training.lora_config import write_lora_config
from demo_t2v.web.server import open_session
from demo_t2v.weights import memory
from demo_t2v.weights.model import resolve_device_for
from demo_t2v.weights.resolve import resolve
from fake_gpu import KIND, gpu, install
from helpers import in_process, loras
from helpers.backbone_runs import save_wan
from helpers.gpu_leftovers import observe_leftovers
from helpers.tiny_ltx2 import save_ltx2
from helpers.tiny_video_models import ltx_components
from helpers.web_recovery import observe_recovery

GIB = 1 << 30
SMALL = {"height": 32, "width": 32, "num_inference_steps": 1, "dtype": "float32"}
JOBS = make_jobs([("1", "a dog")], 1, 0)


def load(model: Any, frames: int = 5, jobs: Any = JOBS, **options: Any) -> Runner:
    config = InferenceConfig(model=str(model), num_frames=frames, **SMALL | options)
    return plan_and_load(resolve(config.model), config, jobs)


def select_plan(name: str, free: float, total: int) -> str:
    if not Path(name).exists():
        official_sizes.save(name, Path(name))
    model = resolve(name)
    with (
        mock.patch.object(gpu, "total_memory", total * GIB),
        mock.patch.object(gpu, "mem_get_info", return_value=(int(free * GIB), total * GIB)),
    ):
        config = memory.limit_memory_to_device(model, model.resolve_config(InferenceConfig()), 1)
        return str(memory.select_plan(model, config, 1)[0])


def run_out_of_memory_twice(runner: Runner, network: torch.nn.Module) -> dict[str, Any]:
    (expected,) = runner.generate_videos(JOBS)
    errors = [torch.OutOfMemoryError("out of memory") for _ in range(2)]

    def fail(*_: Any) -> None:
        if errors:
            raise errors.pop()

    network.register_forward_hook(fail)
    logging.getLogger("demo_t2v").addHandler(handler := BufferingHandler(100))
    (video,) = runner.generate_videos(JOBS)
    text = " ".join(r.getMessage() for r in handler.buffer if r.levelno == logging.WARNING)
    retries = re.findall(r"Retrying with (\w+) offload", text)
    return {"retries": retries, "same_frames": np.array_equal(video.frames, expected.frames)}


def list_components_on_gpu() -> list[list[str]]:
    """Return the components on the GPU while the VAE encodes and while the transformer runs."""
    from diffusers import LTXPipeline

    LTXPipeline(**ltx_components()).save_pretrained("ltx")
    Image.new("RGB", (32, 32)).save("start.png")
    jobs = make_jobs([("1", "a dog")], 1, 0, InferenceConfig(image="start.png"))
    runner = load("ltx", 9, jobs, offload="model", guidance_scale=1.0)
    pipeline, seen = runner.pipeline, []

    def record(*_: Any) -> None:
        names = ("text_encoder", "transformer", "vae")
        seen.append([name for name in names if getattr(pipeline, name).device.type == KIND])

    pipeline.vae.encoder.register_forward_hook(record)
    pipeline.transformer.register_forward_hook(record)
    runner.denoise(jobs)
    return seen


def measure_offloaded_lora_errors() -> dict[str, float]:
    """Load a DoRA after enabling each offloading mode, and compare with the result on the CPU."""
    adapted = loras.make_adapted(use_dora=True)
    adapted.save_lora_weights("dora")
    expected = loras.denoise(adapted)
    pipelines = {mode: loras.make_pipeline() for mode in ("leaf", "block")}
    pipelines["leaf"].enable_group_offload(torch.device(KIND, 0), offload_type="leaf_level")
    pipelines["block"].enable_group_offload(torch.device(KIND, 0), num_blocks_per_group=1)
    for pipeline in pipelines.values():
        pipeline.load_lora_weights("dora")
    loras.make_pipeline().save_pretrained("base")
    for mode in ("model", "sequential"):
        pipelines[mode] = load("base", 2, offload=mode, lora="dora").pipeline
    return {
        mode: (loras.denoise(pipeline) - expected).abs().max().item()
        for mode, pipeline in pipelines.items()
    }


def observe_lora_layers() -> tuple[bool, float]:
    """Return whether our LoRA layers ran instead of peft's, and their error against the CPU."""
    adapted = loras.make_adapted()
    expected = loras.denoise(adapted)
    update = lora_layers._add_linear_update
    with mock.patch.object(lora_layers, "_add_linear_update", wraps=update) as spy:
        actual = loras.denoise(adapted.to(KIND))
    return spy.called, (actual - expected).abs().max().item()


def get_shared_vae_device() -> str:
    skipped = dict.fromkeys(("unet", "content_encoder"))
    with mock.patch("diffusers.pipelines.pipeline_utils.SUPPORTED_DEVICE_MAP", [KIND]):
        pipeline = DemoPipeline.from_pretrained("sprites-base", device_map=KIND, **skipped)
    return pipeline.vae.device.type


def main(demo: str) -> dict[str, Any]:
    install()
    gc.freeze()  # speeds up `free_memory`
    wan = save_wan(Path("wan"), experts=1)
    seen: dict[str, Any] = {"plans": {}}
    for name, budgets in (
        ("Wan 2.1 1.3B", [(12, 12), (10.75, 12), (20, 24), (5, 12)]),
        ("Wan 2.2 5B", [(22, 22), (12, 22)]),
    ):
        seen["plans"] |= {f"{name}, {f} of {t}": select_plan(name, f, t) for f, t in budgets}
    runner = load(wan)
    seen["wan"] = run_out_of_memory_twice(runner, runner.pipeline.transformer)
    runner = load(demo, 2)
    seen["demo"] = run_out_of_memory_twice(runner, runner.pipeline.unet)
    runner = load(demo, 2, decode_chunk_size=1)
    seen["decoding"] = run_out_of_memory_twice(runner, runner.pipeline.vae.decoder)
    with mock.patch.object(gpu, "allocate", side_effect=limit_allocations(gpu.allocate)):
        seen["loaded_with"] = load(wan).plan.offload
    seen["on_gpu"] = list_components_on_gpu()
    seen["lora_errors"] = measure_offloaded_lora_errors()
    seen["lora_layers"] = observe_lora_layers()
    seen["shared_vae"] = get_shared_vae_device()
    seen |= observe_leftovers(demo, str(wan))

    config = InferenceConfig(model="wan", num_frames=5, offload="model", vae_tiling=True, **SMALL)
    session = open_session(config, Path.cwd())
    seen["web_device"] = session.get_model(None).pipeline.transformer.device.type
    values = session.limits.get_initial_values()
    request = session.limits.read_form("generate", "a dog", "", *values)
    small = {"height": 32, "width": 32, "num_frames": 5, "num_inference_steps": 1}
    *_, result = session.generate(replace(request, options={**request.options, **small}))
    seen["web_command"] = result.command
    seen["web_recovery"] = {
        "DEMO": observe_recovery(demo),
        "Wan": observe_recovery(wan, crowded=True),
        "Wan with model offload": observe_recovery(wan, offload="model"),
        "LTX-Video": observe_recovery("ltx"),
    }
    if Version(diffusers.__version__) >= Version("0.42"):
        seen["web_recovery"]["LTX-2"] = observe_recovery(save_ltx2(Path("ltx2")))
    write_video(np.zeros((2, 32, 32, 3), np.uint8), Path("clip.mp4"), 8, "mp4")
    with mock.patch.object(gpu, "mem_get_info", return_value=(0, gpu.total_memory)):
        words = ("--model", demo, "--steps", 1, "--frames", 2, "--dtype", "float32")
        seen["explain"] = [
            in_process.run(Path(), "explain", *source, *words).returncode
            for source in (["a car"], ["clip.mp4", "--prompt", "a car"])
        ]

    turing = SimpleNamespace(name="Tesla T4", total_memory=15 * GIB, major=7)
    with mock.patch.object(gpu, "get_device_properties", return_value=turing):
        families = (specs.WAN, specs.LTX2, specs.DEMO)
        seen["dtypes"] = {
            s.family: resolve_device_for(s, "auto", "auto", True)[1] for s in families
        }
        Path("clips").mkdir()
        Path("clip.mp4").rename("clips/a.mp4")
        Path("clips/a.txt").write_text("a car", encoding="utf-8")
        lora = yaml.safe_load(write_lora_config(Path("clips"), model=demo).read_bytes())
        seen["dtypes"]["LoRA"] = lora["mixed_precision"]
    with (
        mock.patch.object(memory, "get_ram_and_swap", return_value=16 * 10**9),
        mock.patch("demo_t2v.core.host_resources.HAS_GROWING_SWAP", False),
        # Hashing the sparse files of a full-size model takes about a minute.
        mock.patch("demo_t2v.loaders.fingerprint.hash_path", return_value="0" * 64),
    ):
        try:
            load("Wan 2.2 5B", offload="group")
        except ModelError as error:
            seen["ram"] = str(error)
    return seen


def limit_allocations(allocate: Any) -> Any:
    """Return a replacement for `allocate` whose 20th call runs out of memory."""
    calls = iter(range(1, 10**9))

    def limited(storage: Any) -> None:
        if next(calls) == 20:
            raise torch.OutOfMemoryError("out of memory")
        allocate(storage)

    return limited


if __name__ == "__main__":
    Path("seen.json").write_text(json.dumps(main(sys.argv[1])), encoding="utf-8")
