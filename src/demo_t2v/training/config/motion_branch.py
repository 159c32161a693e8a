"""Decide whether training adds a motion branch to ModelScopeT2V's official weights.

A LoRA that is trained with an added branch does not load into the original model, so a LoRA run
gets the branch only if it needs one. The same applies to distillation, because an untrained branch
changes the teacher's predictions.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Literal

from demo_t2v.core.checkpoint_state import CheckpointState
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.training.config.denoiser import DenoiserTrainConfig
from demo_t2v.weights.sources import is_official_checkpoint
from demo_t2v.weights.training_runs import (
    has_source_weights,
    has_teacher_without_motion,
    is_lora_without_motion,
)


def find_motion_settings(config: DenoiserTrainConfig) -> dict[str, str]:
    """Map each setting of a LoRA run that needs a motion branch to an override that removes it."""
    assert config.lora is not None
    settings = {}
    if config.model.get("motion"):
        settings["`model.motion: true`"] = "model.motion=false"
    if config.lora.target == "motion":
        settings["`lora.target: motion`"] = "lora.target=network"
    if config.p_motion_off:
        settings["`p_motion_off`"] = "p_motion_off=0"
    if config.lora.pretrained is not None:
        from demo_t2v.weights.lora.demo_keys import adapts_motion_branch  # imports diffusers

        if adapts_motion_branch(config.lora.pretrained):
            settings["the motion layers of `lora.pretrained`"] = "lora.pretrained=null"
    return settings


def should_add_motion_branch(
    config: DenoiserTrainConfig, resume: Path | Literal["auto", "none"]
) -> bool:
    """Return the `add_motion` option with which to resolve `config.base`.

    A resumed run follows its checkpoint. Raises ConfigError if its settings contradict that.
    """
    if config.base is None or (config.lora is None and config.distillation is None):
        return True
    name = config.base.as_posix()
    if not is_official_checkpoint(name):
        return True
    state = _read_resumed_state(config.log_dir, resume)
    if config.lora is None:  # distillation of the full model
        if state is None:
            return bool(config.model.get("motion"))
        return not has_teacher_without_motion(state)
    if state is None:
        return bool(find_motion_settings(config))
    if not is_lora_without_motion(state):
        return True
    if settings := find_motion_settings(config):
        raise ConfigError(
            f"The run in {config.log_dir} has no motion branch, which is required by "
            f"{' and '.join(settings)}. Append `{' '.join(settings.values())}` to resume it, or "
            "`--resume none` to start over."
        )
    from demo_t2v.weights.resolve import resolve

    # A run with `model.motion: false` may still have recorded the base with a branch.
    original = resolve(name, to_train=True, add_motion=False)
    base = state.get_source("base")
    return base is None or not has_source_weights(original.folder, base)


def _read_resumed_state(
    log_dir: Path, resume: Path | Literal["auto", "none"]
) -> CheckpointState | None:
    """Return the state of the checkpoint to resume from, or None for a new run."""
    if resume == "none":
        return None
    for folder in RunFolder(log_dir).list_checkpoints() if resume == "auto" else [resume]:
        with suppress(OSError, ValueError):  # the trainer reports corrupt checkpoints
            return CheckpointState.read(folder)
    return None
