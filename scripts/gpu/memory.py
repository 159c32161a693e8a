"""Estimate peak VRAM on a simulated GPU and compare it with the memory planner's prediction.

    python scripts/gpu/memory.py                 # generation with every model at its official size
    python scripts/gpu/memory.py "Wan 2.1 14B"   # one model, by name or folder
    python scripts/gpu/memory.py "Wan 2.2 5B" --max-memory 12GB 24GB   # the plans for these budgets
    python scripts/gpu/memory.py training        # LoRA training of DEMO with `train --clips`

See `fake_gpu` for what the estimate includes. The table shows the planned and the simulated VRAM,
both with the reserve for the driver, which `--json` omits. For `training`, the first of these
columns shows the GPU's total memory instead.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from PIL import Image
from transformers import CLIPTextConfig, CLIPTextModel, initialization

from demo_t2v.cli.train import train
from demo_t2v.config import InferenceConfig
from demo_t2v.config.field_types import parse_size
from demo_t2v.data.video import write_video
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.loaders import pipeline_folder
from demo_t2v.models.unet import DemoUNet
from demo_t2v.training.distributed import model_weights
from demo_t2v.training.lora_config import GPU_SETTINGS
from demo_t2v.training.tasks import denoiser
from demo_t2v.weights.memory import (
    RESERVE,
    MemoryPlan,
    build_batch_spec,
    collect_component_infos,
    estimate_peak_memory,
    format_size,
    iter_plans,
    select_plan,
)
from demo_t2v.weights.resolve import resolve, resolve_for_config
from fake_gpu import KIND, gpu, install
from official_sizes import MODELS, save

TRAINING: Final = "training"


def count_videos(
    folder: Path, options: Mapping[str, Any], budgets: Sequence[str], from_image: bool = False
) -> Iterator[dict[str, Any]]:
    """Yield the planned and simulated peak bytes for one video under each memory plan.

    `options` are generation options. If `budgets` are given, only the plans that `--max-memory`
    selects for them are run. Otherwise, all plans run that leave the output unchanged.
    """
    image = None
    if from_image or resolve(str(folder)).needs_image:
        Image.new("RGB", (64, 64)).save(image := str(folder / "start.png"))
    requested_config = InferenceConfig(
        model=str(folder), num_inference_steps=2, image=image, **options
    )
    model = resolve_for_config(requested_config)
    config, jobs = (
        model.resolve_config(requested_config),
        make_jobs([("1", "a dog runs")], 1, 0, requested_config),
    )
    networks = collect_component_infos(model, config)
    request = build_batch_spec(model, config, 1)
    plans: dict[MemoryPlan, list[str]] = {}
    for budget in budgets:
        config = config.model_copy(update={"max_memory": parse_size(budget)})
        plans.setdefault(select_plan(model, config, 1)[0], []).append(budget)
    for plan in () if budgets else iter_plans(config.decode_chunk_size, KIND, networks):
        if not (plan.vae_tiling or plan.fp8):
            plans[plan.with_options(config.vae_tiling, config.fp8)] = []
    for plan, selected_by in plans.items():
        gpu.reset_peak_memory_stats()
        runner = load_runner(model, config, plan, jobs)
        if plan.offload == "model" and "transformer_2" in networks:
            # Without tensor data, every timestep reads as 0, so the first transformer never runs.
            runner.pipeline.register_modules(transformer=None)
            runner.pipeline.enable_model_cpu_offload(device=KIND)
        done = runner.denoise(jobs)
        runner.decode(done.latents)
        planned = estimate_peak_memory(networks, request, plan, KIND) - RESERVE["gpu"]
        case = f"{', '.join(selected_by)}: {plan}" if budgets else str(plan)
        yield {"case": case, "planned": planned, "counted": gpu.max_memory_allocated()}
        del runner, done
        gc.collect()


def build_on_gpu(network: Any, *sizes: Any) -> Any:
    """Build a float32 model on the simulated GPU, since it may not fit in real memory."""
    gpu.total_memory = 1 << 40
    with torch.device(KIND):
        return network(*sizes)


def store_frozen_weights(*args: Any) -> None:
    """Convert the frozen weights, then reset the peak. Real runs do this before using the GPU."""
    model_weights.cast_frozen_weights(*args)
    gpu.reset_peak_memory_stats()


def count_training(folder: Path) -> Iterator[dict[str, Any]]:
    """Yield the peak bytes of one LoRA training step for each GPU size preset."""
    write_video(np.zeros((16, 256, 256, 3), np.uint8), folder / "clip.mp4", 8, "mp4")
    os.chdir(folder)
    denoiser.cast_frozen_weights = store_frozen_weights
    towers = CLIPTextConfig.from_pretrained(folder / "motion_encoder")
    denoiser.make_denoiser = lambda *_: build_on_gpu(DemoUNet)
    denoiser.load_motion_encoder = lambda _: build_on_gpu(CLIPTextModel, towers)
    for size, settings in GPU_SETTINGS.items():
        clips = folder / f"clips-{size}"
        clips.mkdir()
        for number in range(settings["batch_size"]):
            (clips / f"{number}.mp4").symlink_to(folder / "clip.mp4")
            (clips / f"{number}.txt").write_text("a dog runs", encoding="utf-8")
        gpu.total_memory = memory = size * 10**9
        keys = ["num_steps=1", "tensorboard=off", "preview_prompts=[]"]
        train(keys, clips=clips, name=f"on-{size}", model=str(folder))
        case = ", ".join(f"{key}: {json.dumps(value)}" for key, value in settings.items())
        yield {"case": case, "planned": memory, "counted": gpu.max_memory_allocated()}
        gc.collect()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("models", nargs="*", default=[*MODELS])
    parser.add_argument("--size", metavar="HEIGHTxWIDTH", help="default: the model's native size")
    parser.add_argument(
        "--max-memory", nargs="+", default=[], metavar="SIZE", help="run only the selected plans"
    )
    parser.add_argument("--image", action="store_true", help="generate from an image")
    parser.add_argument("--lora", metavar="FILE")
    parser.add_argument("--fp8", action="store_true", help="needs real RAM for the fp8 weights")
    parser.add_argument("--vae-tiling", action="store_true")
    parser.add_argument("--json", action="store_true", help="print JSON Lines, with sizes in bytes")
    args = parser.parse_args()
    sides = map(int, args.size.split("x")) if args.size else ()
    options = {"lora": args.lora, "fp8": args.fp8, "vae_tiling": args.vae_tiling}
    options |= dict(zip(("height", "width"), sides, strict=bool(args.size)))
    install(numbers=False, total_memory=1 << 40)
    # The placeholder weight files contain no data, so skip validation and initialization.
    pipeline_folder.check_loaded_weights = lambda *_: None
    initialization.TORCH_INIT_FUNCTIONS["normal_"] = lambda tensor, *_, **__: tensor
    # Without data, LTX-2.3 misreads its float32 STG mask as partial and interpolates with it.
    lerp = torch.lerp
    torch.lerp = lambda start, end, weight: lerp(start, end, torch.as_tensor(weight).to(start))
    for name in args.models:
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(name)
            if name in (*MODELS, TRAINING):
                folder = Path(temporary)
                save("DEMO" if name == TRAINING else name, folder)
            if name == TRAINING:
                rows = count_training(folder)
            else:
                rows = count_videos(folder, options, args.max_memory, args.image)
            for row in rows:
                planned = format_size(row["planned"] + RESERVE["gpu"] * (name != TRAINING))
                counted = format_size(row["counted"] + RESERVE["gpu"])
                line = f"| {name} | {row['case']} | {planned} | {counted} |"
                print(json.dumps({"model": name, **row}) if args.json else line, flush=True)


if __name__ == "__main__":
    main()
