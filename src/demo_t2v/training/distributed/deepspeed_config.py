"""Reconcile a DeepSpeed JSON config with the training config.

Values in the JSON override the YAML, and missing or "auto" values are filled in from the YAML.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import torch
from pydantic import ValidationError

from demo_t2v.config import ConfigError, read_json
from demo_t2v.core.devices import trains_on_cpu
from demo_t2v.core.launch import rank
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.distributed.base import micro_batch_size

C = TypeVar("C", bound=TrainConfig)
Schedule = Callable[[int], tuple[float, tuple[float, float]]]
"""Maps a zero-based step to a learning rate multiplier and the AdamW betas."""

_ADAM_DEFAULTS: Final = {"lr": 1e-3, "betas": [0.9, 0.999], "eps": 1e-8, "weight_decay": 0.0}
"""Defaults of DeepSpeed's Adam."""
_FIXED_OPTIONS: Final = {"bias_correction": True, "amsgrad": False, "eps_inside_sqrt": False}
"""DeepSpeed Adam options that are only supported with these values."""
_PERFORMANCE_OPTIONS: Final = (
    "torch_adam",
    "fused",
    "foreach",
    "fp32_optimizer_states",
    "set_grad_none",
)
"""DeepSpeed Adam options that affect speed but not the result."""
_SCHEDULE_KEYS: Final = ("lr_schedule", "warmup_steps", "lr_floor")
"""YAML keys that are overridden by a scheduler in the JSON."""
_BATCH_KEYS: Final = (
    "train_batch_size",
    "train_micro_batch_size_per_gpu",
    "gradient_accumulation_steps",
)
_log = logging.getLogger(__name__)


def apply_deepspeed_config(config: C, world: int) -> C:
    """Return the config with the batch size, optimizer and precision from its DeepSpeed JSON.

    `world` is the number of processes. A single warning lists the YAML keys that were overridden.
    Raises ConfigError if the JSON is invalid.
    """
    if config.deepspeed_config is None:
        return config
    file, explicit = config.deepspeed_config, config.model_dump(by_alias=True, exclude_unset=True)
    settings = _read_settings(file)
    overrides = _collect_overrides(file, settings, config, world)
    try:
        merged = type(config).model_validate(explicit | overrides)
    except ValidationError as error:
        problem = error.errors()[0]
        key, message = ".".join(map(str, problem["loc"])), problem["msg"]
        raise ConfigError(f"{file}: {key}: {message[0].lower()}{message[1:]}") from None
    changes = [
        f"{key} {getattr(merged, key)} instead of {getattr(config, key)}"
        for key in overrides
        if key in config.model_fields_set and getattr(merged, key) != getattr(config, key)
    ]
    if "scheduler" in settings:
        kind, params = (settings["scheduler"].get(key) for key in ("type", "params"))
        keeps_warmup = (params or {}).get("warmup_num_steps") == "auto"
        changes += [
            f"{kind} instead of {key} {getattr(config, key)}"
            for key in _SCHEDULE_KEYS
            if key in config.model_fields_set and not (keeps_warmup and key == "warmup_steps")
        ]
    if rank() == 0 and changes:
        _log.warning("%s overrides the YAML: %s", file, ", ".join(changes))
    if rank() == 0 and _wants_fp16(settings) and trains_on_cpu():
        _log.warning("%s enables fp16, which requires a GPU. Training in float32 instead.", file)
    return merged


def complete_settings(config: TrainConfig, world: int) -> tuple[dict[str, Any], Schedule | None]:
    """Return the full DeepSpeed settings for `world` processes and the JSON's scheduler, if any.

    Raises ConfigError if the JSON contradicts `config`. Call `apply_deepspeed_config` first to
    resolve any conflicts.
    """
    file = config.deepspeed_config
    assert file is not None
    settings = _read_settings(file)
    for key, value in _collect_overrides(file, settings, config, world).items():
        configured = getattr(config, key)
        if value != (list(configured) if isinstance(configured, tuple) else configured):
            raise ConfigError(
                f"{file}: {key} is {value}, but the training config sets it to {configured}."
            )
    schedule = None
    if "scheduler" in settings:
        schedule = _build_schedule(file, settings.pop("scheduler"), config)
    settings.pop("optimizer", None)
    settings = _drop_auto_values(settings)
    settings |= {
        "train_batch_size": config.batch_size,
        "train_micro_batch_size_per_gpu": micro_batch_size(config, world),
        "gradient_accumulation_steps": config.gradient_accumulation,
        "gradient_clipping": config.grad_clip,
    }
    for kind in ("bf16", "fp16"):
        used = config.mixed_precision == kind  # a disabled section must not cast inputs either
        settings[kind] = (settings.get(kind, {}) if used else {}) | {"enabled": used}
    return settings, schedule


def _drop_auto_values(settings: dict[str, Any]) -> dict[str, Any]:
    """Drop "auto" values in favor of DeepSpeed's defaults. An "auto" device becomes "none"."""
    resolved: dict[str, Any] = {}
    for key, value in settings.items():
        if isinstance(value, dict):
            resolved[key] = _drop_auto_values(value)
        elif value != "auto":
            resolved[key] = value
        elif key == "device":
            resolved[key] = "none"
    return resolved


def _read_settings(file: Path) -> dict[str, Any]:
    settings = read_json(file)
    zero = settings.get("zero_optimization") if isinstance(settings, dict) else None
    if not isinstance(zero, dict) or zero.get("stage") not in (1, 2, 3):
        raise ConfigError(f"{file}: zero_optimization.stage must be 1, 2 or 3.")
    for key in ("optimizer", "scheduler", "fp16", "bf16"):
        section = settings.get(key, {})
        if not isinstance(section, dict) or not isinstance(section.get("params", {}), dict):
            raise ConfigError(f"{file}: {key} and its params must be JSON objects.")
    sections: dict[str, Any] = settings
    return sections


def _collect_overrides(
    file: Path, settings: dict[str, Any], config: TrainConfig, world: int
) -> dict[str, Any]:
    """Translate the JSON's values to training config keys, skipping those set to "auto"."""
    for key in _BATCH_KEYS:
        if type(settings.get(key, 1)) is not int and settings[key] != "auto":
            raise ConfigError(f'{file}: {key} must be an integer or "auto".')
    overrides: dict[str, Any] = {}
    accumulation = settings.get("gradient_accumulation_steps", "auto")
    if accumulation != "auto":
        overrides["gradient_accumulation"] = accumulation
    size, micro_batch = (settings.get(key, "auto") for key in _BATCH_KEYS[:2])
    if micro_batch != "auto":
        steps = overrides.get("gradient_accumulation", config.gradient_accumulation)
        batch = micro_batch * steps * world
        if size not in ("auto", batch):
            raise ConfigError(
                f"{file}: train_batch_size is {size}, but train_micro_batch_size_per_gpu x "
                f"gradient_accumulation_steps x {world} process(es) is {batch}."
            )
        overrides["batch_size"] = batch
    elif size != "auto":
        overrides["batch_size"] = size
    if settings.get("gradient_clipping", "auto") != "auto":
        overrides["grad_clip"] = settings["gradient_clipping"]
    overrides |= _parse_precision(settings)
    if "optimizer" in settings:
        overrides |= _parse_optimizer(file, settings["optimizer"])
    return overrides


def _parse_precision(settings: dict[str, Any]) -> dict[str, str]:
    enabled = {kind: settings.get(kind, {}).get("enabled", "auto") for kind in ("bf16", "fp16")}
    if enabled["fp16"] is True:
        return {"mixed_precision": "no" if trains_on_cpu() else "fp16"}
    if enabled["bf16"] is True:
        return {"mixed_precision": "bf16"}
    return {"mixed_precision": "no"} if set(enabled.values()) == {False} else {}


def _wants_fp16(settings: dict[str, Any]) -> bool:
    return settings.get("fp16", {}).get("enabled") is True


def _parse_optimizer(file: Path, section: dict[str, Any]) -> dict[str, Any]:
    """Read the AdamW settings, raising ConfigError for other optimizers and unknown options."""
    kind, params = section.get("type"), section.get("params", {})
    if str(kind).lower() not in ("adam", "adamw"):
        raise ConfigError(f"{file}: optimizer.type must be Adam or AdamW, not {kind!r}.")
    required = _FIXED_OPTIONS | ({"adam_w_mode": True} if params.get("weight_decay") else {})
    for key, value in params.items():
        if key not in (*_ADAM_DEFAULTS, *_FIXED_OPTIONS, *_PERFORMANCE_OPTIONS, "adam_w_mode"):
            raise ConfigError(
                f"{file}: optimizer.params.{key} is not supported. Supported options: "
                f"{', '.join(_ADAM_DEFAULTS)}."
            )
        if value not in ("auto", required.get(key, value)):
            expected = str(required[key]).lower()
            raise ConfigError(f"{file}: optimizer.params.{key} must be {expected}.")
    known = _ADAM_DEFAULTS | {key: value for key, value in params.items() if key in _ADAM_DEFAULTS}
    explicit = {key: value for key, value in known.items() if value != "auto"}
    return explicit | {"optimizer": "adamw"}


def _build_schedule(file: Path, section: dict[str, Any], config: TrainConfig) -> Schedule:
    """Wrap a DeepSpeed scheduler as a function of the step."""
    from deepspeed.runtime import lr_schedules

    kind, known = str(section.get("type")), lr_schedules.VALID_LR_SCHEDULES
    if kind not in known:
        raise ConfigError(f"{file}: scheduler.type {kind!r} must be one of {', '.join(known)}.")
    automatic = {
        "warmup_min_lr": 0.0,
        "warmup_max_lr": config.lr,
        "warmup_num_steps": max(1, config.warmup_steps),
        "total_num_steps": config.num_steps,
    }
    explicit = section.get("params", {})
    params = _drop_auto_values(
        explicit | {key: automatic[key] for key in automatic if explicit.get(key) == "auto"}
    )
    optimizer = torch.optim.AdamW([torch.zeros(1)], lr=config.lr, betas=config.betas)
    (group,) = optimizer.param_groups
    try:
        scheduler = getattr(lr_schedules, kind)(optimizer, **params)
        scheduler.step(0)
    except (TypeError, ValueError, ZeroDivisionError) as error:
        raise ConfigError(f"{file}: scheduler.params: {error}") from None

    def schedule(step: int) -> tuple[float, tuple[float, float]]:
        scheduler.step(step - 1)
        return group["lr"] / config.lr, group["betas"]

    return schedule
