"""Read a DeepSpeed JSON config without importing torch or DeepSpeed."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from demo_t2v.config.loader import read_deepspeed_json
from demo_t2v.config.schema import flatten_keys
from demo_t2v.training.config import TrainConfig


def read_deepspeed_config(file: Path) -> dict[str, Any]:
    """Read the settings from a DeepSpeed JSON file. The ZeRO stage defaults to 0.

    Other spellings that DeepSpeed accepts are normalized. Raises ConfigError if the file is
    malformed.
    """
    settings = read_deepspeed_json(file, stages=(0, 1, 2, 3))
    if "bf16" not in settings and isinstance(settings.get("bfloat16"), dict):
        settings["bf16"] = settings.pop("bfloat16")
    for kind in ("bf16", "fp16"):
        with suppress(KeyError, ValidationError):  # DeepSpeed also accepts 1 and "true"
            settings[kind]["enabled"] = TypeAdapter(bool).validate_python(settings[kind]["enabled"])
    settings["zero_optimization"] = _drop_nulls(settings["zero_optimization"])
    return _drop_nulls(settings)


def _drop_nulls(section: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in section.items() if value is not None}


def drop_auto_values(settings: dict[str, Any]) -> dict[str, Any]:
    """Remove all "auto" values so that DeepSpeed's defaults apply.

    The only "auto" value that is not removed is `"device": "auto"`, which becomes
    `"device": "none"`.
    """
    resolved: dict[str, Any] = {}
    for key, value in settings.items():
        if isinstance(value, dict):
            resolved[key] = drop_auto_values(value)
        elif value != "auto":
            resolved[key] = value
        elif key == "device":
            resolved[key] = "none"
    return resolved


def list_deepspeed_keys(config: TrainConfig, *suffixes: str) -> list[str]:
    """List the dotted keys with these suffixes whose values in the JSON override the config."""
    if config.deepspeed_config is None:
        return []
    settings = drop_auto_values(read_deepspeed_config(config.deepspeed_config))
    return [key for key in flatten_keys(settings) if key.endswith(suffixes)]


def get_offload_device(settings: dict[str, Any]) -> str:
    """Return the device that the optimizer is offloaded to, or "none"."""
    offload = settings["zero_optimization"].get("offload_optimizer")
    return drop_auto_values(offload).get("device", "none") if isinstance(offload, dict) else "none"


def uses_cpu_adam(config: TrainConfig) -> bool:
    """Return True if the run uses DeepSpeed's CPU Adam, which must be compiled.

    CPU Adam is used when the Adam optimizer is offloaded, unless the DeepSpeed JSON selects
    PyTorch's implementation.
    """
    if config.deepspeed_config is None:
        return False
    settings = read_deepspeed_config(config.deepspeed_config)
    section = settings.get("optimizer", {})
    return bool(
        settings["zero_optimization"]["stage"]
        and get_offload_device(settings) != "none"
        and str(section.get("type", config.optimizer)).lower() in ("adam", "adamw")
        and not section.get("params", {}).get("torch_adam")
        and settings.get("zero_force_ds_cpu_optimizer", True)
    )
