"""Shared benchmark utilities: interleaved timing, peak memory, FLOP counts and machine info.

`in_turn({"ours": ours, "theirs": theirs}, rounds=5)` times each variant.
`ratio(results["ours"], results["theirs"])` then gives the median and range of the per-round ratios.
"""

from __future__ import annotations

import platform
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import diffusers
import torch
from torch.utils.flop_counter import FlopCounterMode, sdpa_flop_count

from demo_t2v.core.devices import get_peak_memory

Variant = Callable[[], object]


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
