"""Name the settings that help a command that is out of memory."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from demo_t2v.config.official import STEP_COUNT_KEYS
from demo_t2v.core.devices import DEVICE_VARIABLE
from demo_t2v.core.errors import CommandStopped, is_out_of_memory, summarize_error
from demo_t2v.core.launch import get_world_size

if TYPE_CHECKING:
    from demo_t2v.training.config import TrainConfig

_MICRO_BATCH: Final = "train_micro_batch_size_per_gpu"
_ACCUMULATION: Final = "gradient_accumulation_steps"
_SMALLER_BATCH: Final = "Lower --batch-size or --frames, or choose a smaller --model."
_USE_CPU: Final = f"If the GPU is full, set the environment variable {DEVICE_VARIABLE} to cpu."
_COMMAND_ADVICE: Final = {
    **dict.fromkeys(("generate", "compare", "grid", "protocol", "disentanglement"), _SMALLER_BATCH),
    "explain": "Lower --height and --width, or --frames.",
    "web": "Choose a smaller --model, or serve fewer models.",
    "train": "Close other programs, or lower `resolution` or `num_frames`.",
    "learn-motion": f"Choose a smaller --model. {_USE_CPU}",
    "videos": "Lower --frames or --resolution. If the GPU is full, use --device cpu.",
    "encode": "Lower `num_frames` or `resolution`, and set `latents` to a new folder.",
}


def get_command_advice(name: str) -> str:
    """Return the out-of-memory advice for the command whose last word is `name`."""
    return _COMMAND_ADVICE.get(name, f"Close other programs. {_USE_CPU}")


@contextmanager
def explain_out_of_memory(get_advice: Callable[[], str], task: str = "Training") -> Iterator[None]:
    """Turn an out-of-memory error into a message that ends with the advice."""
    try:
        yield
    except (RuntimeError, MemoryError) as error:
        if sys.flags.dev_mode or not is_out_of_memory(error):
            raise
        reason = summarize_error(error).removesuffix(".")
        raise CommandStopped(f"{task} ran out of memory ({reason}). {get_advice()}") from error


def suggest_memory_settings(config: TrainConfig, prefix: str = "") -> str:
    """Suggest changes, first those that keep the batch. `prefix` is a recipe's `STAGE.`."""
    from demo_t2v.training.config import DenoiserTrainConfig  # slow import
    from demo_t2v.training.deepspeed_json import list_deepspeed_keys

    if not isinstance(config, DenoiserTrainConfig):
        if keys := list_deepspeed_keys(config, "train_batch_size", _MICRO_BATCH):
            return f"Halve `{'` and `'.join(keys)}` in {config.deepspeed_config}."
        return f"Lower `{prefix}batch_size`, which is {config.batch_size}."
    shrink = f"`num_frames` ({config.num_frames}) or `resolution` ({config.resolution})"
    if prefix:
        shrink += " in a new run"
    elif config.latents:
        shrink += ", and set `latents` to a new folder"
    options = [] if config.gradient_checkpointing else [f"`{prefix}gradient_checkpointing=true`"]
    clips = config.batch_size // get_world_size()
    smallest = 2 if config.distillation else 1  # distillation exchanges prompts between clips
    steps = max((n for n in range(1, clips // smallest + 1) if clips % n == 0), default=1)
    note = ""
    can_split = steps > config.gradient_accumulation
    if can_split and list_deepspeed_keys(config, _MICRO_BATCH, _ACCUMULATION):
        options.append(f'`"{_MICRO_BATCH}": {clips // steps}`')
        options.append(f'`"{_ACCUMULATION}": {steps}` in {config.deepspeed_config}')
        counts = " ".join(
            f"{prefix}{key}={getattr(config, key) * steps}" for key in STEP_COUNT_KEYS
        )
        note = f" If the config is in the official format, keep its step counts with `{counts}`."
    elif can_split:
        options.append(f"`{prefix}gradient_accumulation={steps}`")
    if changes := " and ".join(options):
        return f"Run again with {changes}.{note} If that is not enough, lower {shrink}."
    return f"Lower {shrink}."
