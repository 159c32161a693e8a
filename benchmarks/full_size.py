"""Measure the time and memory needed to generate a video with the full-size DEMO model.

    python benchmarks/full_size.py                            # random weights
    python benchmarks/full_size.py --model Ryan-PR/DEMO       # official weights
    python benchmarks/full_size.py --dtype bfloat16 --compile
    python benchmarks/full_size.py --max-memory 8GB

The benchmark times one run at 256x256 with a guidance scale of 9. On a GPU, it warms up first.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
from diffusers import ModelMixin
from timing import publish, synchronize
from transformers import CLIPTextConfig, CLIPTextModel

from demo_t2v.config import InferenceConfig
from demo_t2v.core.devices import get_peak_memory
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.importer import make_modelscope_scheduler
from demo_t2v.weights.convert.key_maps import build_modelscope_vae
from demo_t2v.weights.convert.openclip import build_openclip_tokenizer
from demo_t2v.weights.memory import select_plan
from demo_t2v.weights.resolve import resolve

TEXT = CLIPTextConfig(
    hidden_size=1024, intermediate_size=4096, num_hidden_layers=24, num_attention_heads=16,
    hidden_act="gelu", vocab_size=49_408, bos_token_id=49_406, eos_token_id=49_407, pad_token_id=0,
)  # fmt: skip


def save_random(network: Any, seed: int, folder: Path) -> None:
    """Save a meta-device model with random half-precision weights."""
    rng = torch.Generator().manual_seed(seed)
    pool = torch.randn(1 << 22, generator=rng)
    network.to_empty(device="cpu")
    for weight in network.parameters():
        width = weight[0].numel() if weight.ndim > 1 else 1
        values = pool.to(weight.dtype).repeat(weight.numel() // len(pool) + 1)[: weight.numel()]
        weight.data = values.reshape(weight.shape) * (width**-0.5 if weight.ndim > 1 else 0.02)
        if weight.ndim == 1:
            weight.data += 1
    if not isinstance(network, ModelMixin):  # transformers buffers are uninitialized too
        network.embeddings.position_ids = torch.arange(77)[None]
    network.save_pretrained(folder)


def make_model(folder: Path, motion: bool = True) -> None:
    """Save DEMO with random weights, or ModelScopeT2V if `motion` is False."""
    with torch.device("meta"), torch.no_grad():
        networks = {
            "unet": DemoUNet(motion=motion),
            "vae": build_modelscope_vae(),
            "content_encoder": CLIPTextModel(TEXT),
        } | ({"motion_encoder": CLIPTextModel(TEXT)} if motion else {})
    others = {"tokenizer": build_openclip_tokenizer(), "scheduler": make_modelscope_scheduler()}
    DemoPipeline(**networks, **others).save_config(folder)
    for name, component in others.items():
        component.save_pretrained(folder / name)
    for seed, (name, network) in enumerate(networks.items()):
        save_random(network.half(), seed, folder / name)


def measure(model: str, args: argparse.Namespace) -> dict[str, Any]:
    resolved = resolve(model)
    requested = InferenceConfig(
        model=model,
        dtype=args.dtype,
        offload=args.offload,
        max_memory=args.max_memory,
        compile=args.compile,
        batch_size=args.batch,
        decode_chunk_size=args.decode,
        num_frames=args.frames,
        num_inference_steps=args.steps,
    )
    config = resolved.resolve_config(requested)
    plan, note = select_plan(resolved, config, args.batch)
    jobs = make_jobs([("1", "a dog runs over a beach")], args.batch, 0)
    runner = load_runner(resolved, config, plan, jobs)
    cuda = torch.cuda.is_available()
    results: dict[str, Any] = {"plan": note} if note else {}
    if args.warm_up:  # the first steps autotune or compile kernels
        started = time.perf_counter()
        short = runner.config.model_copy(update={"num_inference_steps": args.warm_up})
        replace(runner, config=short).denoise(jobs)
        results["seconds_to_warm_up"] = since(started)
    times: list[float] = []
    started = time.perf_counter()
    done = runner.denoise(jobs, lambda _: times.append(since(started)))
    videos = runner.decode(done.latents)
    seconds = since(started)
    steps = [b - a for a, b in pairwise([0.0, *times])]
    peak = get_peak_memory(torch.device("cuda" if cuda else "cpu"))
    if cuda:  # include driver and allocator overhead
        free, total = torch.cuda.mem_get_info()
        results["reserved_gib"] = round(torch.cuda.max_memory_reserved() / 2**30, 2)
        results["used_of_the_device_gib"] = round((total - free) / 2**30, 2)
    return results | {
        "seconds": round(seconds, 3),
        "median_seconds_a_step": round(statistics.median(steps), 4),
        "seconds_a_step": [round(step, 4) for step in steps],
        "seconds_to_decode": round(seconds - times[-1], 3),
        "peak_gib": round(peak / 2**30, 2),
        "of": "GPU tensors" if cuda else "the process",
        "frames": [len(videos), *np.shape(videos[0])],
        "all_finite": not any(isinstance(video, ArithmeticError) for video in videos),
    }


def since(started: float) -> float:
    """Wait for pending GPU work and return the seconds elapsed since `started`."""
    synchronize()
    return time.perf_counter() - started


def main() -> None:
    cuda = torch.cuda.is_available()
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--model", help="default: a full-size model with random weights")
    parser.add_argument("--make", type=Path, help="save the random model to this folder and exit")
    steps, warm_up = (50, 3) if cuda else (2, 0)
    parser.add_argument("--steps", type=int, default=steps, help=f"default: {steps}")
    parser.add_argument("--warm-up", type=int, default=warm_up, help=f"default: {warm_up} steps")
    parser.add_argument("--batch", type=int, default=1)
    parser.add_argument("--frames", type=int, default=16, help="video length; over 16 uses windows")
    parser.add_argument("--decode", type=int, default=1, help="frames to decode at a time")
    parser.add_argument("--dtype", default="auto")
    parser.add_argument("--offload", default="none")
    parser.add_argument("--max-memory", help="memory budget, such as 8GB")
    parser.add_argument("--compile", action="store_true", help="compile the UNet blocks")
    parser.add_argument("--out", type=Path, help="also write the results to this JSON file")
    args = parser.parse_args()
    if args.make is not None:
        make_model(args.make)
        return
    with tempfile.TemporaryDirectory() as folder:
        if args.model is None:
            make_model(Path(folder))
        results = measure(args.model or folder, args)
    publish(results, args, "cuda" if cuda else "cpu", args.out)


if __name__ == "__main__":
    main()
