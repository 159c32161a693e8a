"""Name the settings that help a training run that is out of memory."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from demo_t2v.core.errors import CommandStopped, summarize_error
from demo_t2v.core.launch import get_world_size
from demo_t2v.training.config import DenoiserTrainConfig, TrainConfig


@contextmanager
def explain_out_of_memory(get_advice: Callable[[], str]) -> Iterator[None]:
    """Turn an out-of-memory error into a message that ends with the advice."""
    try:
        yield
    except (RuntimeError, MemoryError) as error:
        from demo_t2v.inference.runner import is_out_of_memory  # slow import

        if sys.flags.dev_mode or not is_out_of_memory(error):
            raise
        reason = summarize_error(error).removesuffix(".")
        raise CommandStopped(f"Training ran out of memory ({reason}). {get_advice()}") from error


def suggest_memory_settings(config: TrainConfig, prefix: str = "") -> str:
    """Suggest the change that affects the result least. `prefix` is a recipe's `STAGE.`."""
    if not isinstance(config, DenoiserTrainConfig):
        return f"Lower `{prefix}batch_size`, which is {config.batch_size}."
    if not config.gradient_checkpointing:
        return f"Append `{prefix}gradient_checkpointing=true` to the command."
    clips = config.batch_size // get_world_size()
    smallest = 2 if config.distillation else 1  # distillation exchanges prompts between clips
    steps = max((n for n in range(1, clips // smallest + 1) if clips % n == 0), default=1)
    if steps > config.gradient_accumulation:
        advice = f"Append `{prefix}gradient_accumulation={steps}` to the command."
        if file := config.deepspeed_config:
            advice += f" If {file} sets the micro-batch size or accumulation, change them there."
        return advice
    advice = f"Lower `num_frames` ({config.num_frames}) or `resolution` ({config.resolution})"
    if prefix:
        return f"{advice} in a new run."
    return f"{advice}, and set `latents` to a new folder." if config.latents else f"{advice}."
