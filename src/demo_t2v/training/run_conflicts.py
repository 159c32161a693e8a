"""Refuse a command that neither continues its run nor asks to start over."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from demo_t2v.core.checkpoint_state import CheckpointState
from demo_t2v.core.devices import is_cpu_training
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.launch import get_world_size
from demo_t2v.core.run_folder import LORA_WEIGHTS, RunFolder, choose_unused_path
from demo_t2v.core.shell import join_command
from demo_t2v.loaders.training_runs import read_recorded_step
from demo_t2v.losses.objective import Needs, list_enabled_terms
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from demo_t2v.training.config_record import SAMPLING_KEYS, ConfigRecord, read_recorded_config
from demo_t2v.training.export import is_damaged
from demo_t2v.training.metrics import read_records
from demo_t2v.training.provenance import MODEL_KEYS, list_source_paths
from demo_t2v.training.settings import RunRequest, format_override
from demo_t2v.training.upgrades import list_unchanged_folders

_ARCHITECTURE_KEYS: Final = ("lora.rank", "lora.target", "model.", "task")
"""The starts of the keys that a checkpoint cannot continue with after a change."""
DEFAULT_SIZE_KEYS: Final = ("sample_frames", "sample_size")
"""The keys of a denoiser's `model` that only set the default size of its videos."""


class RunConflictError(ConfigError):
    """Raised if a command could mean "continue" or "start over", or if its run cannot continue.

    Args:
        problem: What differs from the run's completed steps.
        num_steps: The steps with which to continue, or None if the run cannot continue.
        successor: The overrides of a new run that starts from this run's model, if that is the only
            way to train further.
    """

    def __init__(self, problem: str, num_steps: int | None, successor: Sequence[str] = ()) -> None:
        remedy = f"To continue, set `num_steps={num_steps}`. " if num_steps else ""
        if successor:
            remedy = f"To train a new run from its model, set `{join_command(successor)}`. "
        super().__init__(problem, remedy=f"{remedy}To start over, choose another `log_dir`.")
        self.num_steps = num_steps
        self.successor = successor


def check_same_lora(config: AnyTrainConfig, record: ConfigRecord) -> None:
    """Raise RunConflictError if a run would continue with a LoRA of another rank or target."""
    lora = getattr(config, "lora", None)
    for key, name in (("rank", "--rank (`lora.rank`)"), ("target", "`lora.target`")):
        trained = record.get_trained_value(f"lora.{key}")
        if lora and trained is not None and trained != getattr(lora, key):
            raise RunConflictError(
                f"The LoRA in {config.log_dir} has the {key} {trained}, so {name} cannot change to "
                f"{getattr(lora, key)}. To continue the run, set it to {trained}.",
                None,
            )


def has_only_model(config: AnyTrainConfig) -> bool:
    """Return True if the run has exported a model, and its checkpoints are gone."""
    run = RunFolder(config.log_dir)
    if run.list_checkpoints():
        return False
    if any(map(run.holds_output, list_source_paths(config).values())):  # a LoRA's base model
        return (run.final / LORA_WEIGHTS).is_file()
    return run.has_model()


def check_run_without_checkpoints(
    request: RunRequest, config: AnyTrainConfig, ignored: Collection[str] = ()
) -> None:
    """Raise RunConflictError unless `final/` is the model that the command asks for."""
    run = RunFolder(config.log_dir)
    recorded, logged = read_recorded_config(run), read_records(run.metrics)
    step = int(logged[-1]["step"]) if logged else recorded.get("num_steps", 0)
    exported = read_recorded_step(run.final / LORA_WEIGHTS)  # or else the model's step
    if exported is not None and step == recorded.get("num_steps"):
        step = exported  # an extended run may have been killed before its export
    record = ConfigRecord(config, request.config, run.get_checkpoint(step), step)
    check_same_lora(config, record)
    if is_damaged(run.final):
        raise RunConflictError(
            f"{run.final} is corrupt, and the run has no checkpoint to export it from.", None
        )
    planned = {record.get_trained_value("num_steps"), recorded.get("num_steps")} - {None}
    is_finished = step > 0 and (step in planned or not planned)
    if not is_finished:
        raise RunConflictError(
            f"The run in {run.path} has no checkpoint to resume from, only the model in "
            f"{run.final}.",
            None,
            _list_successor_overrides(request, config.num_steps),
        )
    if step < config.num_steps:
        raise RunConflictError(
            f"The run in {run.path} finished at step {step:,}, and has no checkpoint to continue "
            "from.",
            None,
            _list_successor_overrides(request, config.num_steps - step),
        )
    try:
        check_finished_run(request, config, record, step, None, ignored)
    except RunConflictError as error:
        successor = _list_successor_overrides(request, step) if error.num_steps else ()
        raise RunConflictError(error.problem, None, successor) from None
    # With a checkpoint, these keys are checked by their weights or exported again.
    current = request.config.model_dump(mode="json")
    keys = [key for key in (*MODEL_KEYS, *SAMPLING_KEYS) if key in recorded.keys() & current.keys()]
    if changed := [f"`{key}`" for key in keys if recorded[key] != current[key]]:
        raise RunConflictError(
            f"The run in {run.path} finished at step {step:,} and has no checkpoints, so "
            f"{' and '.join(changed)} cannot change. {run.effective_config} has their values.",
            None,
        )


def _list_successor_overrides(request: RunRequest, steps: int) -> list[str]:
    """List the overrides with which a new run trains `final/` further, or [] if none can."""
    config = request.config
    if not isinstance(config, DenoiserTrainConfig) or config.distillation is not None:
        return []
    final = RunFolder(config.log_dir).final
    values: dict[str, Path | None] = {"log_dir": choose_unused_path(config.log_dir)}
    if config.lora is not None:
        values["lora.pretrained"] = final
    else:
        values["base"] = final
        if list_enabled_terms(config, Needs.IMAGE):  # `final/` lacks the image encoder
            values["clip"] = config.clip
        if config.pretrained_motion_encoder is not None:
            values["pretrained_motion_encoder"] = None
    overrides = [format_override(key, path and path.as_posix()) for key, path in values.items()]
    return [*overrides, format_override("num_steps", steps, request.step_unit)]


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
        if not is_used:
            keys.append("negative_prompt")
        keys += [f"model.{key}" for key in DEFAULT_SIZE_KEYS]
    return keys
