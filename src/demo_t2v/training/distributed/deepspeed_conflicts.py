"""Refuse a value on the command line that the DeepSpeed JSON would replace with another."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from typing import Any, Final

from demo_t2v.config.schema import flatten_keys
from demo_t2v.core.errors import ConfigError
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.deepspeed_json import list_deepspeed_keys, read_deepspeed_config
from demo_t2v.training.distributed.deepspeed_config import BATCH_KEYS, collect_overrides
from demo_t2v.training.distributed.deepspeed_schedule import iter_scheduler_conflicts
from demo_t2v.training.optimizers import SHARED_ARGUMENTS
from demo_t2v.training.tensorboard_folder import find_other_log_folder

_OFFICIAL_NAMES: Final = {"use_fp16": "mixed_precision"}


def check_typed_keys(config: TrainConfig, typed_keys: Collection[str], world: int | None) -> None:
    """Raise ConfigError if the DeepSpeed JSON replaces the value of one of the `typed_keys`.

    Args:
        config: The config before the JSON is applied.
        typed_keys: The dotted keys that the command sets.
        world: The number of processes. If None, the batch settings are not checked.
    """
    conflicts = find_conflicts(config, typed_keys, world)
    if not conflicts:
        return
    values = config.model_dump(mode="json")
    values |= flatten_keys(values)
    typed = " and ".join(f"`{key}` ({json.dumps(values[key])})" for key in conflicts)
    json_keys = dict.fromkeys(f"`{key}`" for keys in conflicts.values() for key in keys)
    raise ConfigError(
        f"{config.deepspeed_config} would replace the command's {typed}. Edit "
        f"{', '.join(json_keys)} in that file, or remove the option from the command."
    )


def find_conflicts(
    config: TrainConfig, keys: Collection[str], world: int | None
) -> dict[str, list[str]]:
    """Map each of the `keys` whose value the DeepSpeed JSON replaces to the JSON keys that do."""
    if config.deepspeed_config is None:
        return {}
    names = {_OFFICIAL_NAMES.get(key, key) for key in keys}
    conflicts: dict[str, list[str]] = {}
    for key, json_key in _iter_conflicts(config, world):
        if key in names or key.partition(".")[0] in names:
            conflicts.setdefault(key, []).append(json_key)
    return conflicts


def _iter_conflicts(config: TrainConfig, world: int | None) -> Iterator[tuple[str, str]]:
    """Yield each config key that the JSON replaces, together with a JSON key to edit."""
    file = config.deepspeed_config
    assert file is not None
    settings = read_deepspeed_config(file)
    if world is None:
        settings = {key: value for key, value in settings.items() if key not in BATCH_KEYS}
    overrides = collect_overrides(file, settings, config, world or 1)
    values = config.model_dump(mode="json")
    for key, value in overrides.items():
        if key == "optimizer_args":
            for name in values[key]:
                if value.get(name) != values[key][name]:
                    yield f"{key}.{name}", f"optimizer.params.{name}"
        elif value != values[key] and not _is_equivalent(key, config, settings, overrides):
            for json_key in _list_json_keys(key, config, overrides):
                yield key, json_key
    if "scheduler" in settings:
        yield from iter_scheduler_conflicts(file, settings["scheduler"], config)
    if find_other_log_folder(config):
        yield "tensorboard", "tensorboard.output_path"


def _is_equivalent(
    key: str, config: TrainConfig, settings: dict[str, Any], overrides: dict[str, Any]
) -> bool:
    """Return True if the JSON asks for the config's value, although the run records another."""
    if key == "mixed_precision":  # a CPU falls back to float32
        return config.mixed_precision == "fp16" and settings.get("fp16", {}).get("enabled") is True
    if key == "optimizer" and {config.optimizer, overrides[key]} == {"adam", "adamw"}:
        return not overrides.get("weight_decay", config.weight_decay)
    return False


def _list_json_keys(key: str, config: TrainConfig, overrides: dict[str, Any]) -> list[str]:
    """List the JSON keys that determine a config key."""
    if key in SHARED_ARGUMENTS:
        return [f"optimizer.params.{key}"]
    if key == "optimizer":
        is_decoupled = (config.optimizer, overrides[key]) == ("adam", "adamw")
        return (
            ["optimizer.type", "optimizer.params.adam_w_mode"]
            if is_decoupled
            else ["optimizer.type"]
        )
    if key == "grad_clip":
        return ["gradient_clipping"]
    if key == "mixed_precision":
        return list_deepspeed_keys(config, "fp16.enabled", "bf16.enabled")
    return list_deepspeed_keys(config, *BATCH_KEYS)
