"""Benchmark one forward pass of `DemoUNet` against the equivalent diffusers UNet.

    python benchmarks/denoiser.py --rounds 2                    official size, 256x256, 16 frames
    python benchmarks/denoiser.py --dtype bfloat16 --json denoiser.json
    python benchmarks/denoiser.py --widths 320 640 --side 16    first two levels, smaller latents

These variants run alternately in one process, with random weights:

- demo: `DemoUNet`.
- base: `DemoUNet` without motion transformers, which matches the diffusers architecture.
- diffusers base: `UNet3DConditionModel`, the diffusers implementation of ModelScopeT2V.

The variants are compared round by round in seconds per FLOP. `--profile` also reports the fraction
of the first variant's time spent in its slowest operators and in copies.
"""

from __future__ import annotations

import argparse
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch
from diffusers import UNet3DConditionModel
from timing import (
    Ceiling,
    Measurement,
    Variant,
    count_flops,
    in_turn,
    publish,
    ratio,
)
from torch import Tensor, nn
from torch.autograd import DeviceType
from torch.profiler import profile

from demo_t2v.models.unet import DemoUNet

TOKENS, STATE_WIDTH = 77, 1024
POOL = 1 << 26
LARGEST = 8
"""Number of operators listed in a profile."""
COPIES = "aten::copy_"


def make_ours(args: argparse.Namespace, motion: bool) -> DemoUNet:
    return DemoUNet(
        block_out_channels=args.widths,
        layers_per_block=args.layers,
        attention=[True] * (len(args.widths) - 1) + [False],
        motion=motion,
    )


def make_theirs(args: argparse.Namespace) -> UNet3DConditionModel:
    deeper = len(args.widths) - 1
    return UNet3DConditionModel(
        block_out_channels=tuple(args.widths),
        layers_per_block=args.layers,
        down_block_types=("CrossAttnDownBlock3D",) * deeper + ("DownBlock3D",),
        up_block_types=("UpBlock3D",) + ("CrossAttnUpBlock3D",) * deeper,
    )


def fill(network: nn.Module, pool: Tensor) -> None:
    """Fill a meta-device model with random weights, sliced from one tensor to save memory."""
    offset = 0
    for module in network.modules():
        for name, weight in list(module.named_parameters(recurse=False)):
            offset = (offset + weight.numel()) % (len(pool) - weight.numel())
            values = pool[offset : offset + weight.numel()].view(weight.shape)
            setattr(module, name, nn.Parameter(values, requires_grad=False))


def forward(
    network: nn.Module, args: argparse.Namespace, device: str, dtype: torch.dtype
) -> Variant:
    """Build a function that runs one forward pass on a single sample."""
    sample = torch.randn(1, 4, args.frames, args.side, args.side, device=device, dtype=dtype)
    states = torch.randn(1, TOKENS, STATE_WIDTH, device=device, dtype=dtype)
    timestep = torch.tensor([500], device=device)
    texts = [states] * (2 if isinstance(network, DemoUNet) else 1)
    return lambda: network(sample, timestep, *texts)


def measure(args: argparse.Namespace) -> dict[str, Any]:
    dtype: torch.dtype = getattr(torch, args.dtype)
    with torch.device("meta"):
        networks = {
            "demo": make_ours(args, motion=True),
            "base": make_ours(args, motion=False),
            "diffusers base": make_theirs(args),
        }
    networks = {name: networks[name].eval() for name in args.variants or networks}
    flops, variants = {}, {}
    pool = (0.02 * torch.randn(POOL)).to(args.device, dtype)
    for name, network in networks.items():
        flops[name] = count_flops(forward(network, args, "meta", torch.float32))
        fill(network, pool)
        variants[name] = forward(network, args, args.device, dtype)
    ceiling = Ceiling(dtype, args.device)
    results = in_turn(variants | ceiling.variants, args.rounds, args.warm_up, args.device)
    shares = profile_shares(next(iter(variants.values())), args.device) if args.profile else {}
    return report(results, flops, ceiling.rates(results)) | {"shares": shares}


def profile_shares(run: Variant, device: str) -> dict[str, float]:
    """Return the fraction of time spent in the slowest operators and in copies."""
    time_attribute = "self_cpu_time_total" if device == "cpu" else "self_device_time_total"
    with profile() as profiled:
        run()
    times = {
        event.key: float(getattr(event, time_attribute))
        for event in profiled.key_averages()
        if event.device_type == DeviceType.CPU  # operators, as opposed to their kernels
    }
    largest = sorted(times, key=lambda name: -times[name])[:LARGEST]
    total = sum(times.values())
    return {name: round(times[name] / total, 3) for name in dict.fromkeys((*largest, COPIES))}


def report(
    results: dict[str, Measurement], flops: dict[str, int], rates: tuple[float, float]
) -> dict[str, Any]:
    summary = {}
    peer = "diffusers base" if "diffusers base" in flops else next(iter(flops))
    for name, count in flops.items():
        spread = results[name].spread
        relative = ratio(results[name], results[peer], flops[peer] / count)
        summary[name] = {
            "seconds": asdict(spread),
            "tflop": round(count / 1e12, 4),
            "ratio_of_seconds_per_flop": asdict(relative),
            "share_of_ceiling": round(count / spread.median / rates[0], 3),
            "peak_mib": round(results[name].peak_bytes / 2**20),
        }
    return {
        "ceiling_gflop_per_second": round(rates[0] / 1e9, 1),
        "ceiling_copy_gb_per_second": round(rates[1] / 1e9, 1),
        "compared_with": peer,
        "variants": summary,
    }


@torch.no_grad()
def main() -> None:
    cuda = torch.cuda.is_available()
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--widths", type=int, nargs="+", default=[320, 640, 1280, 1280])
    parser.add_argument("--layers", type=int, default=2, help="layers per block")
    parser.add_argument("--side", type=int, default=32, help="latent height and width")
    parser.add_argument("--frames", type=int, default=16)
    parser.add_argument("--dtype", default="float32", choices=["float32", "bfloat16", "float16"])
    parser.add_argument("--device", default="cuda" if cuda else "cpu")
    parser.add_argument("--variants", nargs="+", help="default: all")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--warm-up", type=int, default=1, help="number of untimed rounds")
    parser.add_argument("--profile", action="store_true", help="list the slowest operators")
    parser.add_argument("--json", type=Path, help="also write the results to this file")
    args = parser.parse_args()
    publish(measure(args), args, args.device, args.json)


if __name__ == "__main__":
    main()
