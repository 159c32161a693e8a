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


@dataclass(frozen=True)
class Workload:
    """The sizes of the timed pipeline calls."""

    frames: int
    resolution: int
    steps: int
    large_batch: int
    projected_steps: int
    """Steps of a projected call. The official sampler needs a divisor of 1000."""


FULL: Final = Workload(frames=16, resolution=256, steps=50, large_batch=16, projected_steps=10)
SMALL: Final = Workload(frames=2, resolution=64, steps=4, large_batch=2, projected_steps=2)


@dataclass(frozen=True)
class Settings:
    """The options that are passed to each side's process, as JSON."""

    device: str
    folder: str
    """A temporary folder that all sides share."""
    clone: str | None

    @property
    def is_small(self) -> bool:
        return self.device == "cpu"

    @property
    def workload(self) -> Workload:
        return SMALL if self.is_small else FULL
