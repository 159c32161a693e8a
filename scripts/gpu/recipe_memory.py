"""Estimate the VRAM of one step of the official recipe on a simulated GPU.

    python scripts/gpu/recipe_memory.py [MICRO_BATCH_SIZE]... [--set KEY=VALUE...]

Requires torchvision. The full-size training task runs with the settings of
`configs/t2v_train_deepspeed.yaml`, on tensors without data (see `fake_gpu`). DeepSpeed cannot use
the simulated GPU, so this script reproduces what ZeRO-2 with CPU offload keeps there: fp16 weights,
the reduction buckets, and each gradient until it has been accumulated.
"""

from __future__ import annotations

import argparse
import gc
import json
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from diffusers import ModelMixin
from torch import nn
from torch.library import Library
from torchvision.models.optical_flow import raft_small
from transformers import CLIPConfig, CLIPImageProcessorPil

from demo_t2v.config import load
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.losses.objective import DenoiserBatch
from demo_t2v.models.unet import DemoUNet
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.data import features
from demo_t2v.training.distributed.base import LossModule
from demo_t2v.training.distributed.model_weights import enable_gradient_checkpointing, to_device
from demo_t2v.training.tasks import denoiser, pretrained
from demo_t2v.weights.memory import RESERVE
from fake_gpu import KIND, gpu, install
from official_sizes import save
from operations import measure_peak

CONFIG: Final = Path("configs/t2v_train_deepspeed.yaml")
GPU_SIZES: Final = (12, 16, 24, 32, 40, 48, 80)
"""Common GPU memory sizes in GB. Counting 10^9 bytes per GB leaves room for fragmentation."""
MAP_SIZES: Final = (32, 16, 8, 4)
"""Resolutions of the UNet's attention maps for 256x256 frames."""
_VIT_H: Final = {"hidden_size": 1280, "intermediate_size": 5120, "num_hidden_layers": 32}
_DEFAULT_BUCKET_SIZE: Final = 5e8
_ATEN = Library("aten", "IMPL")


def build_empty(network_class: Any, folder: Path, **_: Any) -> nn.Module:
    """Build a float32 model from its config. Uninitialized weights take neither time nor RAM."""
    with torch.device("meta"):
        if issubclass(network_class, ModelMixin):
            network = network_class.from_config(network_class.load_config(folder))
        else:
            network = network_class(network_class.config_class.from_pretrained(folder))
    return network.to_empty(device="cpu")


def run_in_float32(op: Any, *args: Any, **kwargs: Any) -> Any:
    """Run an operation in float32, as CUDA's autocast does for RAFT's resampling."""
    with torch.autocast(KIND, enabled=False):
        return op(*(arg.float() if torch.is_tensor(arg) else arg for arg in args), **kwargs)


def install_gpu() -> None:
    """Install a simulated GPU whose tensors have no data."""
    silence_library_logs()
    install(numbers=False, total_memory=1 << 40)
    for name in ("grid_sampler", "upsample_bilinear2d", "_upsample_bilinear2d_aa"):
        op = getattr(torch.ops.aten, name).default
        _ATEN.impl(name, partial(run_in_float32, op), "AutocastPrivateUse1")


def build_task(folder: Path, overrides: Sequence[str] = ()) -> denoiser.DenoiserTask:
    """Build the recipe's task with its trainable models on the simulated GPU."""
    save("DEMO", folder)
    text = json.loads((folder / "content_encoder/config.json").read_text(encoding="utf-8"))
    vision = _VIT_H | {"num_attention_heads": 16, "patch_size": 14}
    CLIPConfig(text_config=text, vision_config=vision, projection_dim=1024).save_pretrained(
        folder / "clip"
    )
    CLIPImageProcessorPil().save_pretrained(folder / "clip")
    torch.save(raft_small().state_dict(), folder / "raft.pth")
    paths = dict.fromkeys(("base", "clip", "autoencoder"), folder)
    config = load(AnyTrainConfig, CONFIG, overrides).model_copy(
        update=paths | {"raft_weights": folder / "raft.pth"}
    )
    features.load_component = pretrained.load_component = build_empty
    denoiser.make_denoiser = lambda *_: build_empty(DemoUNet, folder / "unet")
    denoiser.encode_penultimate_hidden_states = partial(
        _encode_on_gpu, denoiser.encode_penultimate_hidden_states
    )
    task = denoiser.DenoiserTask(config)
    task.null_states = task.null_states.cpu()
    task.model.to(KIND).half().train()
    enable_gradient_checkpointing(task.model)
    for weight in task.model.parameters():
        if weight.requires_grad:
            weight.register_post_accumulate_grad_hook(lambda weight: setattr(weight, "grad", None))
    return task


def _encode_on_gpu(encode: Callable[..., Any], encoder: nn.Module, ids: torch.Tensor) -> Any:
    """Keep the CPU from running a full-size text encoder on uninitialized weights."""
    return encode(encoder.to(KIND), ids.to(KIND))


def count_bucket_bytes(file: Path) -> int:
    """Return the size of the fp16 reduction buckets that a DeepSpeed config allocates."""
    zero = json.loads(file.read_text(encoding="utf-8"))["zero_optimization"]
    buckets = 2 if zero.get("overlap_comm") else 1
    return int(2 * buckets * zero.get("reduce_bucket_size", _DEFAULT_BUCKET_SIZE))


def run_step(task: denoiser.DenoiserTask, batch: DenoiserBatch) -> None:
    """Run the forward and backward pass of one micro-batch."""
    on_gpu = to_device(batch, KIND)
    loss, _ = LossModule(task, torch.device(KIND), torch.float16)(on_gpu)
    loss.backward()


def run_raft(task: denoiser.DenoiserTask, batch: DenoiserBatch) -> None:
    """Run only the forward and backward pass of the text-motion loss, which is RAFT's share."""
    size, _, frames, *_ = batch.noise.shape
    maps = [torch.empty(size, n, n, frames, device=KIND, requires_grad=True) for n in MAP_SIZES]
    on_gpu = to_device(batch, KIND)
    output = denoiser.DenoiserOutput(on_gpu.noise, tuple(maps), on_gpu.image)
    with torch.autocast(KIND, torch.float16):
        loss, _ = task.objective(on_gpu, on_gpu.noise, output)
    loss.backward()


def repeat(batch: DenoiserBatch, size: int) -> DenoiserBatch:
    """Repeat a batch of one sample."""
    tensors = {name: value for name, value in vars(batch).items() if value is not None}
    return replace(batch, **{name: t.repeat_interleave(size, 0) for name, t in tensors.items()})


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("sizes", nargs="*", type=int, default=[1, 2, 4, 8])
    parser.add_argument(
        "--set", nargs="+", default=[], metavar="KEY=VALUE", help="config overrides"
    )
    args = parser.parse_args()
    install_gpu()
    with tempfile.TemporaryDirectory() as folder:
        task = build_task(Path(folder), args.set)
        sample = task.batch(range(1))  # loads the VAE, CLIP and RAFT
        gc.collect()
        weights = gpu.memory_allocated()
        encoding = measure_peak(lambda: task.batch(range(1)))  # a thread runs this during the step
    buckets = count_bucket_bytes(task.config.deepspeed_config)
    fixed = {"Weights": weights, "Encoding": encoding, "Buckets": buckets, "Driver": RESERVE["gpu"]}
    print(", ".join(f"{name}: {size / 2**30:.2f} GiB" for name, size in fixed.items()))
    print("| Micro-batch size | Flow alone | Step | Total | Smallest GPU |")
    for size in args.sizes:
        batch = repeat(sample, size)
        step = measure_peak(
            partial(run_step, task, batch)
        )  # also selects the size of RAFT's chunks
        raft = measure_peak(partial(run_raft, task, batch))
        total = sum(fixed.values()) + step
        fits = next((f"{gb} GB" for gb in GPU_SIZES if total <= gb * 10**9), "none")
        columns = " | ".join(f"{value / 2**30:.2f} GiB" for value in (raft, step, total))
        print(f"| {size} | {columns} | {fits} |", flush=True)


if __name__ == "__main__":
    main()
