"""Refuse a command that neither continues its run nor asks to start over."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from demo_t2v.core.checkpoint_state import CheckpointState
from demo_t2v.core.devices import is_cpu_training
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.launch import get_world_size
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from demo_t2v.training.config_record import ConfigRecord
from demo_t2v.training.settings import RunRequest
from demo_t2v.training.upgrades import list_unchanged_folders

_ARCHITECTURE_KEYS: Final = ("lora.rank", "lora.target", "model.", "task")
"""The starts of the keys that a checkpoint cannot continue with after a change."""
DEFAULT_SIZE_KEYS: Final = ("sample_frames", "sample_size")
"""The keys of a denoiser's `model` that only set the default size of its videos."""


class RunConflictError(ConfigError):
    """Raised if a command could mean "continue" or "start over" for a run with no steps left.

    Args:
        problem: What differs from the run's completed steps.
        num_steps: The steps with which to continue, or None if the run cannot continue.
    """

    def __init__(self, problem: str, num_steps: int | None) -> None:
        resume = f"To continue, set `num_steps={num_steps}`. " if num_steps else ""
        super().__init__(problem, remedy=f"{resume}To start over, choose another `log_dir`.")
        self.num_steps = num_steps


def check_finished_run(
    request: RunRequest,
    config: AnyTrainConfig,
    record: ConfigRecord,
    step: int,
    state: CheckpointState | None,
    ignored: Collection[str] = (),
) -> None:
    """Raise RunConflictError unless the run was trained as a command that adds no step asks.

    Args:
        request: The command.
        config: Its config after `prepare_config`.
        record: The record that compares `config` with the run.
        step: The number of completed steps, which is at least `num_steps`.
        state: The state of that step's checkpoint, if it still exists.
        ignored: Keys that may differ.
    """
    is_stopped = state is not None and not state.finished
    ended = (
        f"The run in {config.log_dir} {'stopped' if is_stopped else 'finished'} at step {step:,}"
    )
    planned = record.get_trained_value("num_steps") or 0
    more_steps = max(planned if is_stopped and planned > step else 2 * step, request.config_steps)
    neutral = _list_neutral_keys(request, config, record, state)
    changes = record.list_changes({"num_steps", *neutral, *ignored})
    if step > config.num_steps:
        done, asked = step * request.step_unit, config.num_steps * request.step_unit
        if not changes:
            raise RunConflictError(
                f"{ended}, but `num_steps` is only {asked}. To use the model as it is, raise that "
                f"value to {done}.",
                more_steps,
            )
        changes["num_steps"] = f"num_steps {max(planned, step)} -> {config.num_steps}"
    if changes:
        is_fixed = any(key.startswith(_ARCHITECTURE_KEYS) for key in {*changes} - {"model.dropout"})
        raise RunConflictError(
            f"{ended}, but its settings or data have changed: {', '.join(changes.values())}.",
            None if is_fixed else more_steps,
        )
    if step < request.config_steps:
        raise RunConflictError(
            f"{ended} with the override {request.remembered['num_steps']}, but its config asks "
            f"for {request.config_steps:,} steps.",
            request.config_steps,
        )


def _list_neutral_keys(
    request: RunRequest, config: AnyTrainConfig, record: ConfigRecord, state: CheckpointState | None
) -> list[str]:
    """List the keys that differ only because of the machine, or that had no effect on this run."""
    keys = list_unchanged_folders(config)
    if is_cpu_training() and record.get_trained_value("mixed_precision") == "fp16":
        keys.append("mixed_precision")
    if request.is_official or request.config.deepspeed_config:  # the batch size is per process
        trained = record.get_trained_value("batch_size")
        if state and trained and trained * get_world_size() == config.batch_size * state.processes:
            keys.append("batch_size")
    if isinstance(config, DenoiserTrainConfig):
        is_used = config.distillation is not None or any(config.compute_dropout_fractions())
        keys += [] if is_used else ["negative_prompt"]
        keys += [f"model.{key}" for key in DEFAULT_SIZE_KEYS]
    return keys
