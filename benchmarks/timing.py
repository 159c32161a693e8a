"""Shared benchmark utilities: interleaved timing, peak memory, FLOP counts and machine info.

`in_turn({"ours": ours, "theirs": theirs, **ceiling.variants}, rounds=5)` times each variant.
`ratio(results["ours"], results["theirs"])` then gives the median and range of the per-round ratios,
and `ceiling.rates(results)` gives the machine's peak FLOP/s and bytes/s from the same run.
"""

from __future__ import annotations

import argparse
import json
import platform
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import diffusers
import torch
from rich.console import Console
from torch.utils.flop_counter import FlopCounterMode, sdpa_flop_count

from demo_t2v.core.devices import get_peak_memory
from demo_t2v.models.device_layers import Linear

Variant = Callable[[], object]

MATRIX_PRODUCT, COPY = "matrix product", "copy"


@dataclass(frozen=True)
class Spread:
    """The median, minimum and maximum of a set of measurements."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, figures: Sequence[float]) -> Spread:
        return cls(statistics.median(figures), min(figures), max(figures))

    def __str__(self) -> str:
        return f"{self.median:.3f} ({self.low:.3f} to {self.high:.3f})"


@dataclass(frozen=True)
class Measurement:
    """A variant's time per round, in seconds, and its peak memory above the baseline."""

    seconds: tuple[float, ...]
    peak_bytes: int

    @property
    def spread(self) -> Spread:
        return Spread.of(self.seconds)


def in_turn(
    variants: Mapping[str, Variant], rounds: int, warm_up: int = 1, device: str = "cpu"
) -> dict[str, Measurement]:
    """Time the variants in alternation (A B A B) for `rounds` rounds, after `warm_up` rounds.

    Peak memory is measured on `device` and is the maximum over all rounds.
    """
    peaks = dict.fromkeys(variants, 0)
    seconds: dict[str, list[float]] = {name: [] for name in variants}
    for number in range(warm_up + rounds):
        for name, run in variants.items():
            before = _reset_peak(device)
            synchronize()
            started = time.perf_counter()
            run()
            synchronize()
            elapsed = time.perf_counter() - started
            peaks[name] = max(peaks[name], get_peak_memory(torch.device(device)) - before)
            if number >= warm_up:
                seconds[name].append(elapsed)
    return {name: Measurement(tuple(seconds[name]), peaks[name]) for name in variants}


def ratio(one: Measurement, other: Measurement, scale: float = 1.0) -> Spread:
    """Summarize the per-round time ratios of two variants, multiplied by `scale`."""
    return Spread.of([scale * a / b for a, b in zip(one.seconds, other.seconds, strict=True)])


def count_flops(run: Variant) -> int:
    """Count the FLOPs of matmuls, convolutions and attention, with a multiply-add as two."""

    def attention(query: Any, key: Any, value: Any, *_: object, **__: object) -> int:
        return sdpa_flop_count(query, key, value)

    # PyTorch's counter does not cover the CPU attention operator.
    formulas = {torch.ops.aten._scaled_dot_product_flash_attention_for_cpu: attention}
    with FlopCounterMode(display=False, custom_mapping=formulas) as counter:
        run()
    return counter.get_total_flops()


class Ceiling:
    """Measures the machine's peak throughput with a large matmul and a memory copy.

    Pass `variants` to the same `in_turn` call as the code under comparison.
    """

    def __init__(self, dtype: torch.dtype, device: str = "cpu") -> None:
        side = 8192 if _is_cuda(device) else 2048
        self.flops = 2 * side**3
        layer = Linear(side, side, bias=False, device=device, dtype=dtype).requires_grad_(False)
        rows = torch.randn(side, side, device=device, dtype=dtype)
        source = torch.zeros(1 << 28, dtype=torch.uint8, device=device)
        target = torch.ones_like(source)
        self.bytes = 2 * source.numel()  # one read and one write
        self.variants: dict[str, Variant] = {
            MATRIX_PRODUCT: lambda: layer(rows),  # uses the same fast path as the UNet
            COPY: lambda: target.copy_(source),
        }

    def rates(self, results: Mapping[str, Measurement]) -> tuple[float, float]:
        """Return the FLOP/s and bytes/s of the fastest round."""
        product, copy = (min(results[name].seconds) for name in (MATRIX_PRODUCT, COPY))
        return self.flops / product, self.bytes / copy


def environment(device: str = "cpu") -> dict[str, Any]:
    """Describe the device, thread count and library versions."""
    return {
        "device": torch.cuda.get_device_name(device) if _is_cuda(device) else _cpu_name(),
        "threads": torch.get_num_threads(),
        "torch": torch.__version__,
        "diffusers": diffusers.__version__,
        "python": platform.python_version(),
        "date": time.strftime("%Y-%m-%d"),
    }


def publish(
    figures: Mapping[str, Any], arguments: argparse.Namespace, device: str, file: Path | None
) -> None:
    """Print the results with their environment as JSON, and also write them to `file` if given."""
    report = environment(device) | {"arguments": vars(arguments)} | figures
    text = json.dumps(report, indent=1, default=str)
    Console().print_json(text)
    if file is not None:
        file.write_text(f"{text}\n", encoding="utf-8")


def synchronize() -> None:
    """Wait until a GPU has finished all submitted work."""
    if torch.cuda.is_available():
        torch.cuda.synchronize()


def _is_cuda(device: str) -> bool:
    return device.startswith("cuda")


def _cpu_name() -> str:
    info = Path("/proc/cpuinfo")
    lines = info.read_text().splitlines() if info.exists() else []
    names = [line.split(":")[1].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()


def _reset_peak(device: str) -> int:
    """Reset the peak memory counter and return the bytes currently in use."""
    if _is_cuda(device):
        torch.cuda.reset_peak_memory_stats(device)
    else:  # on Linux, this resets the peak RSS to the current RSS
        Path("/proc/self/clear_refs").write_text("5")
    return get_peak_memory(torch.device(device))
