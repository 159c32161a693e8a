"""Record which pretrained models a run starts from, and check them when the run resumes."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

from demo_t2v.core.base_paths import find_base_path
from demo_t2v.core.checkpoint_state import SourceModel
from demo_t2v.core.devices import is_cpu_training
from demo_t2v.core.errors import ConfigError, ModelError
from demo_t2v.core.messages import inform
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.loaders.base_model import (
    CUSTOM,
    identify_built_in_model,
    select_weights_version,
    to_stored_name,
)
from demo_t2v.loaders.built_in import (
    BUILT_IN,
    DEFAULT_MODEL,
    FORMER_DEFAULT_MODEL,
    get_built_in_folder,
)
from demo_t2v.loaders.fingerprint import DEMO_COMPONENTS, fingerprint_weights
from demo_t2v.loaders.lora.files import find_lora_file
from demo_t2v.loaders.mapped_weights import MappedWeights
from demo_t2v.loaders.model_folder import get_component_folder
from demo_t2v.loaders.training_runs import (
    Checkpoint,
    has_source_weights,
    is_training_output,
    list_checkpoint_models,
)
from demo_t2v.loaders.weight_variants import list_component_weight_files
from demo_t2v.models.unet import DemoUNet
from demo_t2v.training.config import DenoiserTrainConfig, TrainConfig
from demo_t2v.weights.resolve import resolve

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
    "To start over and keep the earlier work, pass --resume none, or in a recipe, rename the "
    "stage's folder."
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


def watch_sources(sources: Mapping[str, SourceModel]) -> MappedWeights:
    """Watch the files of the pretrained models, which stay memory-mapped on the CPU."""
    models = [source for source in sources.values() if source.components and is_cpu_training()]
    folders = {get_component_folder(Path(m.folder), name) for m in models for name in m.components}
    files = [file for folder in folders for file in list_component_weight_files(folder)]
    return MappedWeights(" or ".join(dict.fromkeys(model.name for model in models)), files)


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
            inform(f"{name} is ambiguous. Using {folder} to resume this run.")
            folders[key] = folder
    return config.model_copy(update=folders)


def _find_recorded_folder(name: str, source: SourceModel | None) -> Path | None:
    """Return the folder that `name` referred to, or None if `name` can be resolved as usual."""
    if name in BUILT_IN and _was_built_in(name, source):
        is_shadowed = get_built_in_folder(name) is None
        return resolve(str(BUILT_IN[name]), to_train=True).folder if is_shadowed else None
    if source is None or source.name != name:
        return None
    folder = Path(source.folder)
    is_hub_model = f"models--{name.replace('/', '--')}" in folder.parts
    is_ambiguous = name in BUILT_IN or (is_hub_model and Path(name).exists())
    if (
        is_ambiguous
        and not has_source_weights(Path(name), source)
        and has_source_weights(folder, source)
    ):
        return folder
    return None


def _was_built_in(name: str, source: SourceModel | None) -> bool:
    """Return True if a run started from the built-in model `name`, and not from a local folder."""
    if source is None:  # such a run cannot have started from a run folder or checkpoint
        return not any(any(Path(name).glob(files)) for files in ("config.json", "*/config.json"))
    folder = find_base_path(Path(), source.folder)
    if folder.is_relative_to(BUILT_IN[name].resolve().parent):  # includes `tiny-0.6` for `tiny`
        return True
    # A distilled model is trained from a merged copy in the cache, which keeps its fingerprint.
    return source.fingerprint == resolve(str(BUILT_IN[name])).fingerprint


def keep_former_default_model(config: Config, recorded: Mapping[str, SourceModel]) -> Config:
    """Return a resolved config that uses the weights of `tiny` that its run started from."""
    current, former = BUILT_IN[DEFAULT_MODEL], BUILT_IN[FORMER_DEFAULT_MODEL]
    keys = [
        key
        for key, source in recorded.items()
        if getattr(config, key, None) == current
        and not has_source_weights(current, source)
        and has_source_weights(former, source)
    ]
    if keys:
        inform(f"Resuming with {FORMER_DEFAULT_MODEL}, the weights that this run started from.")
    return config.model_copy(update=dict.fromkeys(keys, former))


def select_base_of_initial_lora(config: Config) -> Config:
    """Return a resolved config that continues a LoRA of 0.6 on the weights it was trained on."""
    lora = getattr(config, "lora", None)
    if not (lora and lora.pretrained) or getattr(config, "base", None) != BUILT_IN[DEFAULT_MODEL]:
        return config
    name = select_weights_version(DEFAULT_MODEL, [lora.pretrained])
    return config.model_copy(update={"base": BUILT_IN[name]})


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


def check_base_outside_log_dir(config: TrainConfig, is_resumed: bool) -> None:
    """Raise ConfigError if the run would move or replace a model that it starts from.

    A LoRA may be trained for a model in the run's own `final/`, to which it only adds a file.
    """
    run = RunFolder(config.log_dir)
    for key, folder in list_source_paths(config).items():
        is_own_run = folder.resolve() == run.path.resolve() and is_training_output(folder)
        is_in_final = folder.resolve().is_relative_to(run.final.resolve())
        if is_in_final and key != _INITIAL_LORA and is_lora_run(config):
            continue
        if is_resumed and key == _INITIAL_LORA:  # the checkpoint replaces its weights
            continue
        if is_in_final and is_resumed and getattr(config, "distillation", None) is None:
            continue  # the export keeps that model
        if is_own_run or (folder.exists() and run.holds_output(folder)):
            raise ConfigError(
                f"The run in {run.path} would replace {folder}, which it starts from (`{key}`). To "
                "start a new run from these weights, choose another --name or `log_dir`. To "
                f"resume, restore the original `{key}`."
            )


def list_source_paths(config: TrainConfig) -> dict[str, Path]:
    """Return the paths of the pretrained models that a run needs, by config key."""
    paths = {key: getattr(config, key, None) for key in MODEL_KEYS}
    paths[_INITIAL_LORA] = getattr(getattr(config, "lora", None), "pretrained", None)
    sources = {key: path for key, path in paths.items() if path is not None}
    base = _find_lora_base(sources["base"]) if "base" in sources else None
    if base and RunFolder(config.log_dir).holds_output(base):
        sources["base"] = base
    return sources


def is_lora_run(config: TrainConfig) -> bool:
    """Return True if a run exports only a LoRA file."""
    return bool(getattr(config, "lora", None) and not getattr(config, "distillation", None))


def _find_lora_base(path: Path) -> Path | None:
    """Return the base model of a LoRA run or checkpoint, or None for any other model."""
    if is_training_output(path):
        with suppress(ModelError):  # reported when the model is resolved
            state = Checkpoint.read(max(list_checkpoint_models(path), default=path)).state
            base = state.get_source("base")
            if base and (state.model or {}).get("lora_scale"):
                return Path(base.folder)
    return None
