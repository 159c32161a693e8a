"""Use the scheduler of a DeepSpeed JSON config instead of the training config's schedule."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import torch

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import warn_once
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.deepspeed_json import drop_auto_values
from demo_t2v.training.distributed.base import Schedule

_EQUIVALENT_SCHEDULES: Final = {
    "OneCycle": "one_cycle",
    "WarmupCosineLR": "cosine",
    "WarmupLR": "constant",
}


def build_schedule(file: Path, section: dict[str, Any], config: TrainConfig) -> Schedule:
    """Wrap a DeepSpeed scheduler as a function of the step."""
    scheduler = _build_scheduler(file, section, config)
    (group,) = scheduler.optimizer.param_groups
    if hasattr(scheduler, "max_lrs"):  # the scheduler has its own absolute rates
        _warn_about_peak_lr(file, section["type"], _get_peak_lr(scheduler), config.lr)

    def schedule(step: int) -> tuple[float, tuple[float, float]]:
        scheduler.step(step - 1)
        return group["lr"] / config.lr, group["betas"]

    return schedule


def iter_scheduler_conflicts(
    file: Path, section: dict[str, Any], config: TrainConfig
) -> Iterator[tuple[str, str]]:
    """Yield each config key whose value the scheduler does not follow, with a JSON key to edit."""
    scheduler, kind = _build_scheduler(file, section, config), section["type"]
    if config.lr_schedule != _EQUIVALENT_SCHEDULES.get(kind):
        yield "lr_schedule", "scheduler.type"
    if config.decay_steps:
        yield "decay_steps", "scheduler.type"
    if config.lr_floor is not None and kind != "OneCycle":
        yield "lr_floor", "scheduler.type"
    if hasattr(scheduler, "max_lrs") and not math.isclose(_get_peak_lr(scheduler), config.lr):
        if not math.isclose(scheduler.max_lrs[0], config.lr):
            yield "lr", f"scheduler.params.{_get_rate_prefix(kind)}_max_lr"
        if scheduler.min_lrs[0] > config.lr:
            yield "lr", f"scheduler.params.{_get_rate_prefix(kind)}_min_lr"

    if kind == "OneCycle":
        floor = scheduler.min_lrs[0] / (_get_peak_lr(scheduler) or 1)
        if config.warmup_steps != scheduler.first_step_size:
            yield "warmup_steps", "scheduler.params.cycle_first_step_size"
        if config.lr_floor is not None and not math.isclose(config.lr_floor, floor):
            yield "lr_floor", "scheduler.params.cycle_min_lr"
        if scheduler.cycle_momentum:
            yield "betas", "scheduler.params.cycle_momentum"
    elif kind == "LRRangeTest":
        if not math.isclose(scheduler.min_lr[0], config.lr):
            yield "lr", "scheduler.params.lr_range_test_min_lr"
        if config.warmup_steps:
            yield "warmup_steps", "scheduler.type"
    else:
        warmup = section.get("params", {}).get("warmup_num_steps", scheduler.warmup_num_steps)
        if warmup not in ("auto", config.warmup_steps):
            yield "warmup_steps", "scheduler.params.warmup_num_steps"


def _build_scheduler(file: Path, section: dict[str, Any], config: TrainConfig) -> Any:
    """Build DeepSpeed's scheduler for a placeholder optimizer with one parameter group."""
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
    try:
        scheduler = getattr(lr_schedules, kind)(optimizer, **params)
        scheduler.step(0)
    except (TypeError, ValueError, ZeroDivisionError) as error:
        raise ConfigError(f"{file}: Invalid scheduler.params for {kind}: {error}") from None
    return scheduler


def _get_rate_prefix(kind: str) -> str:
    """Return the first word of a scheduler's keys for its minimum and maximum rate."""
    return "cycle" if kind == "OneCycle" else "warmup"


def _get_peak_lr(scheduler: Any) -> float:
    return float(max(*scheduler.min_lrs, *scheduler.max_lrs))


def _warn_about_peak_lr(file: Path, kind: str, peak: float, lr: float) -> None:
    """Warn if a scheduler peaks at a rate other than `lr`, which rescales every parameter group."""
    if math.isclose(peak, lr):
        return
    prefix = _get_rate_prefix(kind)
    warn_once(
        f"{file}: {kind} peaks at a learning rate of {peak:g} rather than {lr:g}, and scales "
        f"`motion_lr` by the same factor ({peak / lr:.3g}). Give `{prefix}_max_lr` the same value "
        f"as `optimizer.params.lr` (or else `lr`), and keep `{prefix}_min_lr` below it."
    )
