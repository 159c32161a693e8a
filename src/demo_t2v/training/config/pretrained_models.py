"""Resolve the names of the pretrained models in a training config to folders.

Training adds a motion branch to ModelScopeT2V's official weights. A LoRA that is trained with an
added branch does not load into the original model, so a LoRA run gets the branch only if it needs
one. The same applies to distillation, because an untrained branch changes the teacher's
predictions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final, Literal, TypeVar

from demo_t2v.core.checkpoint_state import CheckpointState
from demo_t2v.core.errors import ConfigError, ModelError
from demo_t2v.core.run_folder import MODEL_INDEX, RunFolder
from demo_t2v.loaders.components import AUTOENCODER, TEXT_ENCODER
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.sources import is_hub_id, is_official_checkpoint, locate
from demo_t2v.loaders.training_runs import (
    check_run_output_exists,
    has_source_weights,
    has_teacher_without_motion,
    is_lora_without_motion,
)
from demo_t2v.training.config.base import TrainConfig
from demo_t2v.training.config.denoiser import DenoiserTrainConfig

Config = TypeVar("Config", bound=TrainConfig)
_COMPONENTS: Final[Mapping[str, Sequence[str]]] = {
    "autoencoder": AUTOENCODER,
    "teacher": AUTOENCODER,
    "clip": TEXT_ENCODER,
    "text": TEXT_ENCODER,
}
"""Config keys that provide only one component of a model. These keys accept either a full model or
a repository that contains just that component."""


def resolve_models(config: Config, resume: Path | Literal["auto", "none"] = "auto") -> Config:
    """Return a copy of the config with model names resolved to folders, as `--model` does.

    If `resolution` is not set, it defaults to the resolution of the `base` model. `resume` selects
    a checkpoint as in `train`, which determines whether the base of a LoRA gets a motion branch.

    Raises:
        ModelError: If a model cannot be found.
    """
    named = {key: getattr(config, key, None) for key in (*_COMPONENTS, "base")}
    find = cache(_resolve_folder)  # `autoencoder` and `clip` often equal `base`
    add_motion = True
    if isinstance(config, DenoiserTrainConfig):
        _check_converted(config.base)
        add_motion = should_add_motion_branch(config, resume)
    folders = {}
    for key, name in named.items():
        if name is None:
            continue
        if name == named["base"]:
            folders[key] = find(Path(name).as_posix(), (), add_motion)
        else:
            folders[key] = find(Path(name).as_posix(), _COMPONENTS[key])
        if key in ("clip", "text") and not (folders[key] / "content_encoder").is_dir():
            _check_converted(folders[key])
    found = config.model_copy(update=folders)
    base = folders.get("base")
    if (
        not isinstance(found, DenoiserTrainConfig)
        or base is None
        or "resolution" in found.model_fields_set
        or not (base / MODEL_INDEX).is_file()
    ):
        return found
    from demo_t2v.weights.model import read_defaults

    return found.model_copy(update={"resolution": read_defaults(base).side})


def _check_converted(folder: Path | None) -> None:
    """Raise ModelError if `folder` holds another pipeline, such as ModelScopeT2V for diffusers."""
    if folder is not None and (folder / MODEL_INDEX).is_file():
        from demo_t2v.weights.model import check_pipeline_class

        check_pipeline_class(folder, read_json_object(folder / MODEL_INDEX), demo_only=True)


def _resolve_folder(name: str, kinds: Sequence[str], add_motion: bool = True) -> Path:
    """Resolve a name to a model folder, or to a component folder whose type is in `kinds`."""
    from demo_t2v.weights.resolve import is_partial_model, resolve, resolve_component

    check_run_output_exists(Path(name), is_component=bool(kinds))
    if is_partial_model(name):
        return Path(name)
    if kinds and is_hub_id(name) and not is_official_checkpoint(name):
        return resolve_component(name, *kinds, accepts_model=True)
    try:
        locate(name)
    except ModelError:
        return Path(name)  # `check_config` reports the missing files
    return resolve(name, to_train=True, add_motion=add_motion).folder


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
        from demo_t2v.loaders.lora.demo_keys import adapts_motion_branch  # imports diffusers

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
