"""Use the scheduler of a DeepSpeed JSON config instead of the training config's schedule."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import torch

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import warn_once
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.deepspeed_json import drop_auto_values
from demo_t2v.training.distributed.base import Schedule


def build_schedule(file: Path, section: dict[str, Any], config: TrainConfig) -> Schedule:
    """Wrap a DeepSpeed scheduler as a function of the step."""
    from deepspeed.runtime import lr_schedules

    kind, known = str(section.get("type")), lr_schedules.VALID_LR_SCHEDULES
    if kind not in known:
        raise ConfigError(
            f"{file}: scheduler.type must be one of {', '.join(known)}, but got {kind!r}."
        )
    automatic = {
        "warmup_min_lr": 0.0,
        "warmup_max_lr": config.lr,
        "warmup_num_steps": max(1, config.warmup_steps),
        "total_num_steps": config.num_steps,
    }
    explicit = section.get("params", {})
    params = drop_auto_values(
        explicit | {key: automatic[key] for key in automatic if explicit.get(key) == "auto"}
    )
    optimizer = torch.optim.AdamW([torch.zeros(1)], lr=config.lr, betas=config.betas)
    (group,) = optimizer.param_groups
    try:
        scheduler = getattr(lr_schedules, kind)(optimizer, **params)
        scheduler.step(0)
    except (TypeError, ValueError, ZeroDivisionError) as error:
        raise ConfigError(f"{file}: Invalid scheduler.params for {kind}: {error}") from None
    if hasattr(scheduler, "max_lrs"):  # the scheduler has its own absolute rates
        _warn_about_peak_lr(file, kind, max(*scheduler.min_lrs, *scheduler.max_lrs), config.lr)

    def schedule(step: int) -> tuple[float, tuple[float, float]]:
        scheduler.step(step - 1)
        return group["lr"] / config.lr, group["betas"]

    return schedule


def _warn_about_peak_lr(file: Path, kind: str, peak: float, lr: float) -> None:
    """Warn if a scheduler peaks at a rate other than `lr`, which rescales every parameter group."""
    if math.isclose(peak, lr):
        return
    prefix = "cycle" if kind == "OneCycle" else "warmup"
    warn_once(
        f"{file}: {kind} peaks at a learning rate of {peak:g} rather than {lr:g}, and scales "
        f"`motion_lr` by the same factor ({peak / lr:.3g}). Give `{prefix}_max_lr` the same value "
        f"as `optimizer.params.lr` (or else `lr`), and keep `{prefix}_min_lr` below it."
    )
