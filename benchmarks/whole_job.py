"""Time a whole video of the full-size ModelScopeT2V on a CPU, against diffusers.

    python benchmarks/whole_job.py                        # 3 steps, projected to 50
    python benchmarks/whole_job.py --steps 50 --sides diffusers ours

Each side runs in its own process, in turn, on the same random weights and noise. It encodes the
prompts, runs guided DDIM steps on 16 frames of 256x256, and decodes them. Loading is not timed. A
side is `ours` or `diffusers`, followed by `+float32` or `+bfloat16` instead of its default dtype,
and for diffusers by `+allocator` for the allocator setting of our CLI.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy as np
import torch
from diffusers import AutoencoderKL, DDIMScheduler, ModelMixin, UNet3DConditionModel
from numpy.typing import NDArray
from safetensors.torch import load_file
from timing import environment
from transformers import CLIPTextConfig, CLIPTextModel, CLIPTokenizer

from demo_t2v.config import InferenceConfig
from demo_t2v.core.allocator import allow_allocator_changes, keep_freed_memory
from demo_t2v.core.operating_system import get_peak_rss
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import load_runner
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.importer import make_modelscope_scheduler
from demo_t2v.weights.convert.key_maps import build_modelscope_vae
from demo_t2v.weights.convert.openclip import build_openclip_tokenizer
from demo_t2v.weights.resolve import resolve

PROMPT, GUIDANCE, FULL_STEPS = "a dog runs over a beach", 9.0, 50
SIDES = (
    *("diffusers", "diffusers+allocator", "diffusers+bfloat16", "diffusers+bfloat16+allocator"),
    *("ours+float32", "ours"),
)
Mark = Callable[[], None]
Job = Callable[[Mark], NDArray[Any]]
"""Generates frames (F, H, W, 3) in [0, 255], and calls its argument after each step."""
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


def make_model(folder: Path) -> None:
    """Save ModelScopeT2V with random weights."""
    with torch.device("meta"), torch.no_grad():
        networks = {
            "unet": DemoUNet(motion=False),
            "vae": build_modelscope_vae(),
            "content_encoder": CLIPTextModel(TEXT),
        }
    others = {"tokenizer": build_openclip_tokenizer(), "scheduler": make_modelscope_scheduler()}
    DemoPipeline(**networks, **others).save_config(folder)
    for name, component in others.items():
        component.save_pretrained(folder / name)
    for seed, (name, network) in enumerate(networks.items()):
        save_random(network.half(), seed, folder / name)


def load_ours(folder: Path, steps: int, dtype: str | None) -> Job:
    """Load the model as `demo-t2v generate` does."""
    allow_allocator_changes()
    options: dict[str, Any] = {"dtype": dtype or "auto", "num_inference_steps": steps}
    config = InferenceConfig(model=str(folder), device="cpu", guidance_scale=GUIDANCE, **options)
    jobs = make_jobs([("1", PROMPT)], 1, 0)
    runner = load_runner(resolve(str(folder)), config, None, jobs)

    def run(mark: Mark) -> NDArray[Any]:
        return np.asarray(runner.decode(runner.denoise(jobs, lambda _: mark()).latents)[0])

    return run


def load_diffusers(folder: Path, steps: int, dtype_name: str | None) -> Job:
    """Load diffusers' classes, and follow the stages of its `TextToVideoSDPipeline`."""
    dtype = getattr(torch, dtype_name or "float32")
    with torch.device("meta"):
        unet = UNet3DConditionModel()
    unet.load_state_dict(load_file(next(folder.glob("unet/*.safetensors"))), assign=True)
    unet = torch.nn.Module.to(unet.eval(), dtype)
    vae = torch.nn.Module.to(AutoencoderKL.from_pretrained(folder / "vae"), dtype)
    encoder = CLIPTextModel.from_pretrained(folder / "content_encoder", dtype=dtype)
    tokenizer = CLIPTokenizer.from_pretrained(folder / "tokenizer")
    scheduler = DDIMScheduler.from_config(DDIMScheduler.load_config(folder / "scheduler"))
    generator = torch.Generator().manual_seed(make_jobs([("1", PROMPT)], 1, 0)[0].seed)

    def run(mark: Mark) -> NDArray[Any]:
        tokens = tokenizer(["", PROMPT], padding="max_length", max_length=77, return_tensors="pt")
        states = encoder(tokens.input_ids).last_hidden_state
        latents = torch.randn(1, 4, 16, 32, 32, generator=generator).to(dtype)
        scheduler.set_timesteps(steps)
        for timestep in scheduler.timesteps:
            negative, positive = unet(torch.cat([latents] * 2), timestep, states).sample.chunk(2)
            prediction = negative + GUIDANCE * (positive - negative)
            latents = scheduler.step(prediction, timestep, latents).prev_sample
            mark()
        frames = vae.decode(latents[0].transpose(0, 1) / vae.config.scaling_factor).sample
        return np.asarray((frames.float().permute(0, 2, 3, 1).clamp(-1, 1) + 1) * 127.5)

    return run


@torch.no_grad()
def measure(side: str, folder: Path, steps: int) -> dict[str, float]:
    """Return the seconds of each stage and of the whole job, and the peak RAM in GiB."""
    library, *options = side.split("+")
    dtype = next((option for option in options if "float" in option), None)
    run = (load_ours if library == "ours" else load_diffusers)(folder, steps, dtype)
    if "allocator" in options:
        allow_allocator_changes()
        keep_freed_memory()
    times = [time.perf_counter()]
    frames = run(lambda: times.append(time.perf_counter()))
    times.append(time.perf_counter())
    assert frames.shape == (16, 256, 256, 3)
    assert np.isfinite(frames).all()
    first, *later, decoding = (end - start for start, end in pairwise(times))
    step = statistics.mean(later)
    return {
        "Text and first step (s)": first,
        "Later step (s)": step,
        "Decoding (s)": decoding,
        "50 steps (s)": first + (FULL_STEPS - 1) * step + decoding,
        "Peak RAM (GiB)": get_peak_rss() / 2**30,
    }


def run_in_new_process(function: Callable[..., Any], *arguments: Any) -> Any:
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()


def compare(sides: Sequence[str], folder: Path, steps: int) -> None:
    totals = {}
    for side in sides:
        row = run_in_new_process(measure, side, folder, steps)
        if not totals:
            print("| Side |", " | ".join(row), "|\n|---|" + "--:|" * len(row))
        print(f"| {side} |", " | ".join(f"{value:.1f}" for value in row.values()), "|", flush=True)
        totals[side] = row["50 steps (s)"]
    for side in sides[:-1]:
        print(f"{sides[-1]} / {side}: {totals[sides[-1]] / totals[side]:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--sides", nargs="+", default=SIDES, help="the last is compared with all")
    parser.add_argument("--steps", type=int, default=3, choices=range(2, 51), metavar="2..50")
    parser.add_argument("--model", type=Path, help="keep the random model in this folder")
    args = parser.parse_args()
    print(environment())
    with tempfile.TemporaryDirectory() as temporary:
        folder = args.model or Path(temporary)
        if not (folder / "unet").exists():
            run_in_new_process(make_model, folder)
        compare(args.sides, folder, args.steps)


if __name__ == "__main__":
    main()
