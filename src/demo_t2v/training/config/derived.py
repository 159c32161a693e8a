"""Values that follow the number of steps. A config requests them with `auto`."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final

from pydantic import BeforeValidator, ValidationInfo

AUTO: Final = "auto"
AUTO_COMMENT: Final = "# Values of `auto` follow `num_steps` when the run starts or starts over."
"""Marks the files of `train --clips` in which every number is a fixed value."""
LORA_LOG_INTERVAL: Final = 10
LORA_CHECKPOINT_INTERVAL: Final = 50


def _derive_warmup_steps(num_steps: int) -> int:
    return num_steps // 10


def _derive_preview_interval(num_steps: int) -> int:
    """Return the first logging step of the second half, because previews follow a log record."""
    return math.ceil(num_steps / 2 / LORA_LOG_INTERVAL) * LORA_LOG_INTERVAL


def _derive_keep_every(num_steps: int) -> int:
    """Return an interval that keeps about four checkpoints to compare."""
    return LORA_CHECKPOINT_INTERVAL * max(1, num_steps // LORA_CHECKPOINT_INTERVAL // 4)


STEP_FORMULAS: Final[dict[str, Callable[[int], int]]] = {
    "warmup_steps": _derive_warmup_steps,
    "preview_interval": _derive_preview_interval,
    "keep_every": _derive_keep_every,
}


def _resolve_auto(value: Any, info: ValidationInfo) -> Any:
    if value != AUTO:
        return value
    return STEP_FORMULAS[str(info.field_name)](info.data.get("num_steps", 1))


ACCEPTS_AUTO: Final = BeforeValidator(_resolve_auto)
