"""Time the stages of a call without making the host wait for the GPU."""

from __future__ import annotations

import gc
import threading
import time
from itertools import pairwise
from typing import Any

import psutil
import torch


class Clock:
    """Records when the device reaches each mark. Creating a clock sets the first mark."""

    def __init__(self, device: str) -> None:
        self._is_cuda = device == "cuda"
        self._marks: list[Any] = []
        if self._is_cuda:
            torch.cuda.synchronize()
        self.mark()

    def mark(self) -> None:
        if self._is_cuda:
            event = torch.cuda.Event(enable_timing=True)
            event.record()
            self._marks.append(event)
        else:
            self._marks.append(time.perf_counter())

    def read_intervals(self) -> list[float]:
        """Wait for the device, and return the seconds between consecutive marks."""
        if not self._is_cuda:
            return [end - start for start, end in pairwise(self._marks)]
        torch.cuda.synchronize()
        return [start.elapsed_time(end) / 1000 for start, end in pairwise(self._marks)]


class RamMeter:
    """Samples this process's resident memory. The system's own peak cannot be reset everywhere."""

    def __init__(self) -> None:
        self.peak = 0.0
        """GiB, since the meter was created."""
        threading.Thread(target=self._sample, daemon=True).start()

    def _sample(self) -> None:
        process = psutil.Process()
        while True:
            self.peak = max(self.peak, process.memory_info().rss / 2**30)
            time.sleep(0.1)


def reset_peak_vram() -> None:
    """Release cached VRAM, and start a new measurement of the peak."""
    if torch.cuda.is_available():
        gc.collect()
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()


def get_peak_vram() -> float | None:
    """Return the peak reserved VRAM in GiB, or None without a GPU."""
    return torch.cuda.max_memory_reserved() / 2**30 if torch.cuda.is_available() else None
