"""Record which pretrained models a run starts from, and check them when the run resumes."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

from demo_t2v.core.base_paths import find_base_path
from demo_t2v.core.errors import ConfigError, ModelError
from demo_t2v.core.messages import warn_once
from demo_t2v.core.run_folder import CHECKPOINTS_FOLDER, FINAL_FOLDER
from demo_t2v.loaders.base_model import (
    CUSTOM,
    find_built_in_base,
    identify_built_in_model,
    to_stored_name,
)
from demo_t2v.loaders.lora_files import find_lora_file
from demo_t2v.loaders.model_folder import (
    BUILT_IN,
    DEFAULT_MODEL,
    FORMER_DEFAULT_MODEL,
    get_built_in_folder,
)
from demo_t2v.model_zoo.fingerprint import DEMO_COMPONENTS, fingerprint_weights
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.model_zoo.training_runs import (
    Checkpoint,
    SourceModel,
    is_training_output,
    list_checkpoints,
    read_sources,
)
from demo_t2v.models.unet import DemoUNet
from demo_t2v.training.config import DenoiserTrainConfig, TrainConfig

_COMPONENTS: Final[Mapping[str, tuple[str, ...]]] = {
    "base": DEMO_COMPONENTS,
    "autoencoder": ("vae",),
    "clip": ("content_encoder",),
    "pretrained_motion_encoder": ("motion_encoder",),
    "teacher": ("vae",),
    "text": ("content_encoder",),
}
"""The config keys that name pretrained models, and the components that each one provides."""
MODEL_KEYS: Final = tuple(_COMPONENTS)
NEW_RUN_ADVICE: Final = (
    "To start a new run instead of resuming, choose another --name (with --clips), set a new "
    "`log_dir` and, if used, `latents` (with --config), or rename the stage's folder (in a recipe)."
)
_INITIAL_LORA: Final = "lora.pretrained"
Config = TypeVar("Config", bound=TrainConfig)


def find_motion_encoder(config: DenoiserTrainConfig) -> tuple[str, str]:
    """Return the config key and component name from which the motion encoder is initialized.

    The motion encoder is initialized from the first of these sources that is available:
    `pretrained_motion_encoder`, the base model's motion encoder, or the content encoder.
    """
    if config.pretrained_motion_encoder is not None:
        return "pretrained_motion_encoder", "motion_encoder"
    if config.base is None or not DemoUNet.load_config(config.base / "unet").get("motion", True):
        return "clip", "content_encoder"
    return "base", "motion_encoder"


def fingerprint_sources(
    config: TrainConfig, requested: TrainConfig | None = None
) -> dict[str, SourceModel]:
    """Return a fingerprint of each pretrained model in `config`, indexed by config key.

    `requested` is the config before `resolve_models` replaced its model names with folders.
    """
    sources, components = {}, dict(_COMPONENTS)
    if isinstance(config, DenoiserTrainConfig) and config.distillation is None:
        components["base"] = ("unet", "motion_encoder")  # the others have their own keys
    for key, parts in components.items():
        if (folder := getattr(config, key, None)) is not None:
            built_in = identify_built_in_model(folder)
            given = Path(getattr(requested or config, key)).as_posix()
            name = given if built_in == CUSTOM else to_stored_name(built_in)
            fingerprint = fingerprint_weights(folder, parts)
            sources[key] = SourceModel(name, str(folder.resolve()), parts, fingerprint)
    if isinstance(config, DenoiserTrainConfig) and config.lora and config.lora.pretrained:
        file = find_lora_file(config.lora.pretrained)
        name, fingerprint = config.lora.pretrained.as_posix(), fingerprint_weights(file, ())
        sources[_INITIAL_LORA] = SourceModel(name, str(file.resolve()), (), fingerprint)
    return sources


def pin_recorded_models(config: Config, recorded: Mapping[str, SourceModel]) -> Config:
    """Replace each ambiguous model name with the folder that it referred to when the run started.

    A local folder takes precedence over a built-in model or Hub repository of the same name, so the
    meaning of a name depends on the working directory.
    """
    folders = {}
    for key in _COMPONENTS:
        if (path := getattr(config, key, None)) is None:
            continue
        name = Path(path).as_posix()
        if (folder := _find_recorded_folder(name, recorded.get(key))) is not None:
            warn_once(f"{name} is ambiguous. Using {folder} to resume this run.")
            folders[key] = folder
    return config.model_copy(update=folders)


def _find_recorded_folder(name: str, source: SourceModel | None) -> Path | None:
    """Return the folder that `name` referred to, or None if `name` can be resolved as usual."""
    if name in BUILT_IN and _was_built_in(name, source):
        is_shadowed = get_built_in_folder(name, "local component") is None
        return resolve(str(BUILT_IN[name]), to_train=True).folder if is_shadowed else None
    if source is None or source.name != name:
        return None
    folder = Path(source.folder)
    is_hub_model = f"models--{name.replace('/', '--')}" in folder.parts
    is_ambiguous = name in BUILT_IN or (is_hub_model and Path(name).exists())
    if is_ambiguous and not source.matches(Path(name)) and source.matches(folder):
        return folder
    return None


def _was_built_in(name: str, source: SourceModel | None) -> bool:
    """Return True if a run started from the built-in model `name`, and not from a local folder."""
    if source is None:  # before version 0.6, a run folder or checkpoint could not be a base model
        return not any(any(Path(name).glob(files)) for files in ("config.json", "*/config.json"))
    folder = find_base_path(Path(), source.folder)
    if folder.is_relative_to(BUILT_IN[name].resolve().parent):  # includes `tiny-0.6` for `tiny`
        return True
    # A distilled model is trained from a merged copy in the cache, which keeps its fingerprint.
    return source.fingerprint == resolve(str(BUILT_IN[name])).fingerprint


def keep_former_default_model(config: Config, recorded: Mapping[str, SourceModel]) -> Config:
    """Return a resolved config that uses the weights of `tiny` that a run of 0.6 started from."""
    current, former = BUILT_IN[DEFAULT_MODEL], BUILT_IN[FORMER_DEFAULT_MODEL]
    keys = [
        key
        for key, source in recorded.items()
        if getattr(config, key, None) == current
        and not source.matches(current)
        and source.matches(former)
    ]
    if keys:
        warn_once(f"Resuming with {FORMER_DEFAULT_MODEL}, the weights that this run started from.")
    return config.model_copy(update=dict.fromkeys(keys, former))


def select_base_of_initial_lora(config: Config) -> Config:
    """Return a resolved config that continues a LoRA of 0.6 on the weights it was trained on."""
    lora = getattr(config, "lora", None)
    if (
        not (lora and lora.pretrained)
        or getattr(config, "base", None) != BUILT_IN[DEFAULT_MODEL]
        or find_built_in_base(Path(lora.pretrained)) != FORMER_DEFAULT_MODEL
    ):
        return config
    warn_once(f"Using {FORMER_DEFAULT_MODEL} because it is the base model of {lora.pretrained}.")
    return config.model_copy(update={"base": BUILT_IN[FORMER_DEFAULT_MODEL]})


def check_sources(
    checkpoint: Path, recorded: Mapping[str, SourceModel], current: Mapping[str, SourceModel]
) -> None:
    """Raise ConfigError if the pretrained weights have changed since a checkpoint was saved.

    Only the weights are compared, so moving or renaming a model is allowed. Removing
    `lora.pretrained` from the config is also allowed, because the checkpoint overwrites all weights
    of the initial LoRA.
    """
    for key in {**recorded, **current}:
        old, new = recorded.get(key), current.get(key)
        if (old and old.fingerprint) == (new and new.fingerprint):
            continue
        if key == _INITIAL_LORA and new is None:
            continue
        label = "base (pretrained)" if key == "base" else key
        problem = f"{label} is now {new.name}" if new else f"{label} is no longer set"
        if old and new:
            problem += ", which has different weights"
            if old.name == new.name:
                problem = f"the weights of {label} have changed since then"
        origin = f"from {old.name}" if old else f"without {key}"
        raise ConfigError(f"{checkpoint} was trained {origin}, but {problem}. {NEW_RUN_ADVICE}")


def check_base_outside_log_dir(config: TrainConfig) -> None:
    """Raise ConfigError if the run would overwrite a base model that it or its result needs."""
    for key in ("base", "teacher"):
        if (folder := getattr(config, key, None)) is not None:
            _check_final_folder(config, _find_lora_base(folder) or folder)
    base: Path | None = getattr(config, "base", None)
    if base is None or not is_training_output(base):
        return
    log_dir, path = config.log_dir.resolve(), base.resolve()
    if path == log_dir or path.is_relative_to(log_dir / CHECKPOINTS_FOLDER):
        raise ConfigError(
            f"The base model {base} belongs to this run's own `log_dir`. Set a new `log_dir` to "
            "start a new run from these weights, or restore the original `base` (`pretrained`) to "
            "resume."
        )


def _find_lora_base(path: Path) -> Path | None:
    """Return the base model of a LoRA run or checkpoint, or None for any other model."""
    if is_training_output(path):
        with suppress(ModelError):  # reported when the model is resolved
            state = Checkpoint.read(max(list_checkpoints(path), default=path)).state
            base = read_sources(state).get("base")
            if base and state.get("model", {}).get("lora_scale"):
                return Path(base.folder)
    return None


def _check_final_folder(config: TrainConfig, source: Path) -> None:
    """If the export would overwrite `source`, refuse distillation and warn about other runs."""
    final = config.log_dir / FINAL_FOLDER
    if not (source.is_dir() and final.is_dir() and source.samefile(final)):
        return
    if getattr(config, "distillation", None) is not None:
        raise ConfigError(
            f"Distillation would overwrite its teacher's weights in {final}. Set a new `log_dir`."
        )
    if getattr(config, "lora", None) is None:  # a LoRA only adds a file, which the model ignores
        warn_once(
            f"This run will overwrite the weights that it starts from, in {final}. To keep them, "
            "stop the run and set a new `log_dir`."
        )
