"""The workload that all sides share."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[3]
PROMPT: Final = "a dog runs in the park"
GUIDANCE_SCALE: Final = 9.0
DECODE_CHUNK: Final = 16
"""Number of frames that every side decodes at a time, as in the official config."""
ROUNDS: Final = 3
"""Number of times that the sides alternate at batch size 1, where the CPU makes times noisy."""


@dataclass(frozen=True)
class Workload:
    """The sizes of the timed pipeline calls."""

    frames: int
    resolution: int
    steps: int
    large_batch: int
    large_steps: int
    """Steps from which a large batch is projected. The official sampler needs a divisor of 1000."""
    short_steps: int
    """Steps of a short call at batch size 1, which are enough to capture a CUDA graph."""


FULL: Final = Workload(16, 256, steps=50, large_batch=16, large_steps=5, short_steps=10)
SMALL: Final = Workload(2, 64, steps=4, large_batch=2, large_steps=2, short_steps=2)


@dataclass(frozen=True)
class Settings:
    """The options that are passed to each side's process, as JSON."""

    device: str
    folder: str
    """A temporary folder that all sides share."""
    clone: str | None
    is_quick: bool = False
    """If True, calls without a CUDA graph are projected at batch size 1 too."""

    @property
    def is_small(self) -> bool:
        return self.device == "cpu"

    @property
    def workload(self) -> Workload:
        return SMALL if self.is_small else FULL
