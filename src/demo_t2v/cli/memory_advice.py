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
    """Suggest changes, first those that keep the batch. `prefix` is a recipe's `STAGE.`."""
    if not isinstance(config, DenoiserTrainConfig):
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
    if steps > config.gradient_accumulation:
        options.append(f"`{prefix}gradient_accumulation={steps}`")
        if file := config.deepspeed_config:
            options[-1] += f" (if {file} sets the micro-batch size or accumulation, edit that file)"
    if options:
        return f"Run again with {' and '.join(options)}. If that is not enough, lower {shrink}."
    return f"Lower {shrink}."
