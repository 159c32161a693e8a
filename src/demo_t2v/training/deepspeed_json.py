"""Read a DeepSpeed JSON config, and find the keys that are invalid or unsupported.

Importing this module loads neither torch nor DeepSpeed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final

from pydantic import TypeAdapter, ValidationError

from demo_t2v.config.loader import read_deepspeed_json
from demo_t2v.config.schema import flatten_keys
from demo_t2v.core.errors import ConfigError
from demo_t2v.training.config import TrainConfig

SCHEDULE_KEYS: Final = ("lr_schedule", "warmup_steps", "decay_steps", "lr_floor")
"""The config keys that a scheduler in the JSON replaces."""
_TRANSLATED: Final = (
    *("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps"),
    *("gradient_clipping", "optimizer", "scheduler", "fp16", "bf16", "zero_optimization"),
)
"""Keys that become settings of the trainer."""
_FORWARDED: Final = (
    *("aio", "checkpoint", "comet", "comms_logger", "communication_data_type", "csv_monitor"),
    *("data_types", "disable_allgather", "disable_python_gc", "dump_state", "flops_profiler"),
    *("gradient_allreduce_op", "gradient_predivide_factor", "log_level", "memory_breakdown"),
    *("prescale_gradients", "timers", "wall_clock_breakdown", "wandb"),
)
"""Keys that DeepSpeed's engine applies. Stage 0 runs without that engine."""
_ACCEPTED: Final = (
    *("steps_per_print", "tensorboard"),
    *("zero_allow_untested_optimizer", "zero_force_ds_cpu_optimizer"),
)
"""Other keys that need no warning in any stage."""
_OWN_CHECKPOINTS: Final = "Checkpoints always use DeepSpeed's default format."
_DATA_PARALLEL: Final = "Only data parallelism is supported."
_FP16_OPTIONS: Final = (
    *("auto_cast", "consecutive_hysteresis", "hysteresis", "initial_scale_power"),
    *("loss_scale", "loss_scale_window", "min_loss_scale"),
)
_UNSUPPORTED: Final = {
    **{f"bf16.{key}": (False, "It only applies to `fp16`.") for key in _FP16_OPTIONS},
    "activation_checkpointing": (False, "Set `gradient_checkpointing` in the YAML instead."),
    "bfloat16": (False, "Set only `bf16.enabled` instead."),  # if it was not renamed to `bf16`
    "checkpoint.checkpoint_serialization": (True, _OWN_CHECKPOINTS),
    "checkpoint.load_universal": (False, _OWN_CHECKPOINTS),
    "checkpoint.use_node_local_storage": (False, "All nodes must share `log_dir`."),
    "checkpoint.writer": (False, _OWN_CHECKPOINTS),
    "data_efficiency": (False, "The trainer loads the data itself."),
    "datastates": (False, _OWN_CHECKPOINTS),
    "managed_gradient_accumulation": (True, "The trainer needs DeepSpeed's default."),
    "pipeline": (False, _DATA_PARALLEL),
    "sequence_parallel_size": (False, _DATA_PARALLEL),
    "tensor_parallel": (False, _DATA_PARALLEL),
    "torch_autocast": (False, "Enable `bf16` or `fp16` instead."),
    "zero_optimization.compute_grad_norm": (True, "The trainer checks and logs the norm."),
    "zero_optimization.load_from_fp32_weights": (True, "Runs resume from the float32 weights."),
}
"""Keys that are withheld from DeepSpeed, each with whether it is on by default, and a hint."""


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


def is_optimizer_offloaded(settings: dict[str, Any]) -> bool:
    """Return True if the optimizer is offloaded, also through DeepSpeed's older key."""
    has_older_key = bool(settings["zero_optimization"].get("cpu_offload"))
    return has_older_key or get_offload_device(settings) != "none"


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


def drop_unsupported_keys(settings: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of the settings without the keys that the trainer cannot honor."""
    kept = deepcopy(settings)
    for dotted in _UNSUPPORTED:
        section, key = _locate(kept, dotted)
        section.pop(key, None)
    return kept


def iter_key_warnings(settings: dict[str, Any], precision: str) -> Iterator[str]:
    """Yield a warning for each key that asks for something that the run will not do."""
    settings = drop_auto_values(settings)
    for dotted, (default, hint) in _UNSUPPORTED.items():
        section, key = _locate(settings, dotted)
        if _is_on(section.get(key, default)) != default:
            yield f"`{dotted}` is ignored. {hint}"
    if all(settings.get(kind, {}).get("enabled") for kind in ("bf16", "fp16")):
        yield "`bf16` is ignored, because `fp16` is also enabled."
    known = (*_TRANSLATED, *_FORWARDED, *_ACCEPTED, *_UNSUPPORTED)
    for key, value in settings.items():
        if key not in known:
            if similar := get_close_matches(key, known, n=1, cutoff=0.8):
                yield f"`{key}` is not supported. Did you mean `{similar[0]}`?"
            elif _is_on(value):
                yield f"`{key}` is not supported. Remove it."
    if settings["zero_optimization"]["stage"] == 0:
        for key in _list_engine_keys(settings, precision):
            yield f"{key} has no effect with ZeRO stage 0."


def _list_engine_keys(settings: dict[str, Any], precision: str) -> list[str]:
    """List the keys in use that only DeepSpeed's engine can apply."""
    keys = [key for key in _FORWARDED if _is_on(settings.get(key))]
    if get_offload_device(settings) != "none":
        keys.append("offload_optimizer")
    if settings["zero_optimization"].get("cpu_offload"):
        keys.append("cpu_offload")
    if precision == "fp16" and settings.get("fp16", {}).get("hysteresis", 1) != 1:
        keys.append("fp16.hysteresis")
    return keys


def _locate(settings: dict[str, Any], dotted: str) -> tuple[dict[str, Any], str]:
    """Return the section that would contain a dotted key, and the key's name in that section."""
    name, _, key = dotted.rpartition(".")
    section = settings.get(name) if name else settings
    return section if isinstance(section, dict) else {}, key


def _is_on(value: Any) -> bool:
    if isinstance(value, dict):
        return bool(value.get("enabled", any(value.values())))
    return bool(value)


def check_keys(file: Path, settings: dict[str, Any], precision: str) -> None:
    """Raise ConfigError for a key with which DeepSpeed or the trainer would fail."""
    settings = drop_unsupported_keys(drop_auto_values(settings))
    _check_sections(file, settings)
    zero = settings["zero_optimization"]
    if zero["stage"] == 0:
        return
    for key, value in settings.items():
        if key not in _TRANSLATED:
            _check_forwarded_key(file, key, value, zero["stage"])
    # For this combination, DeepSpeed replaces the ZeRO optimizer with one of another interface.
    dtype = settings.get("data_types", {}).get("grad_accum_dtype")
    is_fp32 = dtype in ("fp32", "float", "float32", "torch.float32")
    if (
        zero["stage"] == 1
        and precision == "bf16"
        and is_fp32
        and not is_optimizer_offloaded(settings)
    ):
        raise ConfigError(
            f"{file}: `data_types.grad_accum_dtype: {dtype}` is not supported with bf16 and ZeRO "
            "stage 1. Remove the key or use stage 2."
        )


def _check_forwarded_key(file: Path, key: str, value: Any, stage: int) -> None:
    """Let DeepSpeed parse one key on its own, because its errors do not always name the key."""
    from deepspeed.runtime.config import DeepSpeedConfig

    minimal = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": stage}}
    try:
        DeepSpeedConfig(minimal | {key: value})
    except ValidationError as error:
        reason = describe_validation_error(error)
        raise ConfigError(f"Invalid DeepSpeed config {file}: {key}.{reason}") from None
    except Exception as error:  # DeepSpeed reports invalid values with many exception types
        reason = " ".join(str(error).split())
        raise ConfigError(f"Invalid DeepSpeed config {file}: {key}: {reason}") from None


def _check_sections(file: Path, settings: dict[str, Any]) -> None:
    """Validate the ZeRO and precision sections against DeepSpeed's own schemas."""
    from deepspeed.runtime.precision_config import DeepSpeedBF16Config, DeepSpeedFP16Config
    from deepspeed.runtime.zero.config import DeepSpeedZeroConfig

    schemas = {
        "zero_optimization": DeepSpeedZeroConfig,
        "fp16": DeepSpeedFP16Config,
        "bf16": DeepSpeedBF16Config,
    }
    for name, schema in schemas.items():
        try:
            schema(**settings.get(name, {}))
        except ValidationError as error:
            raise ConfigError(
                f"Invalid DeepSpeed config {file}: {name}.{describe_validation_error(error)}"
            ) from None


def describe_validation_error(error: ValidationError) -> str:
    """Format the first problem of a pydantic error as `key: message`."""
    problem = error.errors()[0]
    key, message = ".".join(map(str, problem["loc"])), problem["msg"]
    return f"{key}: {message[0].lower()}{message[1:]}"
