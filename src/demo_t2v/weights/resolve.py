"""Resolve a model name to a built-in model, a local folder or a Hub repository."""

from __future__ import annotations

import errno
import json
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from demo_t2v.backbones.specs import get_spec
from demo_t2v.config import InferenceConfig
from demo_t2v.config.official import suggest_clone
from demo_t2v.core.atomic_io import (
    atomic_write,
    check_path_accessible,
    describe_broken_link,
    path_exists,
)
from demo_t2v.core.devices import resolve_device
from demo_t2v.core.errors import ModelError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.messages import quote_value, warn_once
from demo_t2v.core.run_folder import MODEL_INDEX, RunFolder
from demo_t2v.weights.base_model import find_built_in_base
from demo_t2v.weights.cached_models import get_cached_checkpoint
from demo_t2v.weights.fingerprint import get_cache_root, get_cached_folder, log_conversion
from demo_t2v.weights.foreign_layouts import check_local_layout
from demo_t2v.weights.memory import count_weight_bytes, select_plan
from demo_t2v.weights.model import Dtype, ModelInfo, check_options, check_pipeline_class
from demo_t2v.weights.model_folder import (
    DEFAULT_MODEL,
    FORMER_DEFAULT_MODEL,
    check_component,
    get_built_in_folder,
    resolve_model_name,
)
from demo_t2v.weights.readers import HUB_ID, read_json_object
from demo_t2v.weights.sources import OFFICIAL_REPOSITORIES, is_official_checkpoint
from demo_t2v.weights.training_runs import (
    Checkpoint,
    check_run_output_exists,
    find_latest_weights,
    has_teacher_without_motion,
    is_lora_without_motion,
    is_training_output,
    suggest_lora_usage,
)

if TYPE_CHECKING:
    from demo_t2v.pipeline import DemoPipeline
    from demo_t2v.weights.convert.files import OfficialFiles
    from demo_t2v.weights.hub_download import SizeCheck


_CONVERSION_VERSION: Final = 2  # increment when the conversion output changes


def resolve(
    name: str,
    to_train: bool = False,
    demo_only: bool = False,
    device: str = "auto",
    dtype: Dtype = "auto",
    from_image: bool = False,
    check_index: Callable[[Mapping[str, Any]], None] | None = None,
    add_motion: bool = True,
) -> ModelInfo:
    """Look up a model by name, downloading or converting it if necessary.

    Built-in names take precedence over local folders, so a folder named `sprites` must be written
    as `./sprites`. The only exception is a local model folder named `tiny`, which takes precedence
    over the built-in model (see `get_built_in_folder`).

    Official weights and training checkpoints are converted once and stored in `get_cache_root()`.

    Args:
        name: A built-in name, a model folder, a Hub repository, a training checkpoint, or the
            `log_dir` of a training run, which resolves to the run's latest weights. Official
            weights may also be given as a folder of `.pth` files, the UNet file, or a
            comma-separated list of files (see `OfficialFiles.find`).
        to_train: Whether to prepare the model for training by adding motion transformers and CLIP's
            image tower, and by merging the LoRA of an adapted model. Implies `demo_only`.
        demo_only: Reject Wan and LTX-Video models.
        device: The target device, used to check before downloading that the model fits in memory.
        dtype: The target precision, also used to check that the model fits in memory.
        from_image: Reject models that do not accept an input image.
        check_index: An additional check of `model_index.json` that runs before any weights are
            downloaded.
        add_motion: If False, `to_train` adds nothing to official weights without a motion branch.

    Raises:
        ModelError: If the model does not exist or is not supported.
        ConnectionError: If the Hub is unreachable.
    """
    demo_only = demo_only or to_train

    def check(index: Mapping[str, Any]) -> None:
        check_pipeline_class(name, index, demo_only=demo_only, from_image=from_image)
        if check_index is not None:
            check_index(index)

    dtype = "float32" if to_train else dtype
    folder = _find_folder(name, check, device, dtype, to_train, add_motion=add_motion)
    model = ModelInfo.read(name, folder, demo_only)
    if model.base is None or not to_train:
        return model
    from demo_t2v.weights.adapted import materialize_adapted_model

    return ModelInfo.read(name, materialize_adapted_model(model))


def resolve_for_config(config: InferenceConfig) -> ModelInfo:
    """Look up the model, LoRAs and transformer files that an inference config specifies.

    The options, LoRAs and transformer files of a third-party backbone are validated before its
    weights are downloaded. If a transformer file replaces one of the model's transformers, the
    original weights of that transformer are not downloaded.

    Args:
        config: The generation settings.

    Returns:
        The model, without any weights loaded.

    Raises:
        UserError: If the model or one of the requested files does not exist or is incompatible with
            the options in `config`.
        ConnectionError: If the Hub is unreachable.
    """
    name, inspected = select_weights_version(config), dict[Path, ModelInfo]()

    def check(index: Mapping[str, Any]) -> None:
        check_pipeline_class(name, index, from_image=config.image is not None)
        check_options(get_spec(index), config)

    def inspect(folder: Path) -> None:
        if config.offload != "none" and config.engine != "ray":
            from demo_t2v.weights.offloading import check_offload  # imports diffusers

            check_offload(config.offload, resolve_device(config.device, config.dtype)[0])
        if get_spec(read_json_object(folder / MODEL_INDEX)).motion_pipeline is not None:
            model = ModelInfo.read(name, folder)
            model.resolve_config(config)
            inspected[folder] = model.with_custom_weights(config)

    def check_sizes(sizes: Mapping[str, Mapping[str, int]]) -> int:
        for model in inspected.values():
            if config.engine != "ray":  # otherwise, other machines run the model
                _check_max_memory(replace(model, remote_sizes=sizes), config)
            return count_weight_bytes(model, config, model.single_files)
        return 0

    replaced = config.transformer_files
    folder = _find_folder(
        name, check, config.device, config.dtype, False, replaced, inspect, check_sizes
    )
    return inspected.get(folder) or ModelInfo.read(name, folder).with_custom_weights(config)


def _check_max_memory(model: ModelInfo, config: InferenceConfig) -> None:
    """Raise ModelError if no plan fits `max_memory`, whatever the input images' aspect ratios."""
    complete = model.resolve_config(config)
    unset = [key for key in ("height", "width") if getattr(config, key) is None]
    if len(unset) == 1 and model.accepts_image and (config.image or config.infer_dataset.csv_path):
        smallest = complete.model_copy(update={unset[0]: model.size_multiple})
        with suppress(ModelError):  # the error below describes a realistic size
            select_plan(model, smallest, 1)
            return
    select_plan(model, complete, 1)


def select_weights_version(config: InferenceConfig) -> str:
    """Return `config.model`, or `tiny-0.6` if `tiny` is used with a LoRA or motion token of 0.6."""
    sources = [*(lora.source for lora in config.loras), *(config.motion_word or ())]
    if not sources or config.model != DEFAULT_MODEL or get_built_in_folder(DEFAULT_MODEL) is None:
        return config.model
    if find_built_in_base(Path(sources[0])) != FORMER_DEFAULT_MODEL:
        return config.model
    warn_once(f"Using {FORMER_DEFAULT_MODEL} because it is the base model of {sources[0]}.")
    return FORMER_DEFAULT_MODEL


def _find_folder(
    name: str,
    check: Callable[[Mapping[str, Any]], None],
    device: str,
    dtype: Dtype,
    to_train: bool,
    replaced: Collection[str] = (),
    inspect: Callable[[Path], None] | None = None,
    check_sizes: SizeCheck | None = None,
    add_motion: bool = True,
) -> Path:
    """Locate or `download` a model's folder, and validate `model_index.json` with `check`."""
    folder = resolve_model_name(name)
    check_path_accessible(folder / MODEL_INDEX)
    if name and (folder / MODEL_INDEX).is_file():
        check(read_json_object(folder / MODEL_INDEX))
        return folder
    if name and is_training_output(folder):
        check({"_class_name": "DemoPipeline"})
        return resolve_training_output(folder, to_train)
    check_run_output_exists(folder)
    check_local_layout(name, folder)
    if is_official_checkpoint(name):
        check({"_class_name": "DemoPipeline"})
        folder = _convert_with_cache(name, to_train, add_motion)
    elif not path_exists(folder) and HUB_ID.fullmatch(name):
        from demo_t2v.weights.hub_download import download

        folder = download(name, {MODEL_INDEX: check}, device, dtype, replaced, inspect, check_sizes)
    else:
        accepted = (
            f"a built-in model such as `{DEFAULT_MODEL}`, a folder with model_index.json, or a Hub "
            "repository (org/name)"
        )
        hint = f"Use {accepted}."
        is_folder = name and folder.is_dir()
        problem = "is a folder without model_index.json" if is_folder else "was not found"
        if link := describe_broken_link(folder):
            problem = f"cannot be read: {link}"
        if folder.parent == Path("models"):  # the weights folder of the official code
            hint = f"Run `demo-t2v download base demo --to models`, or use {accepted}."
        hint = suggest_clone(folder) or hint
        if is_folder and _holds_lora(folder):
            problem, hint = "is a LoRA, not a model", suggest_lora_usage(folder)
        elif is_folder and RunFolder(folder).metrics.is_file():
            problem = "is a training run without a checkpoint"
            hint = "Wait for its first checkpoint, or stop the run with Ctrl-C to save one."
        raise ModelError(f"The model {quote_value(name)} {problem}. {hint}")
    return folder


def _holds_lora(folder: Path) -> bool:
    if not any(folder.glob("*.safetensors")):
        return False
    from demo_t2v.weights.lora.files import is_lora  # imports diffusers

    return is_lora(folder)


def resolve_training_output(path: Path, to_train: bool = False, base: Path | None = None) -> Path:
    """Return a model folder built from a checkpoint or from a training run's latest weights.

    Args:
        path: A path for which `is_training_output` is true.
        to_train: Whether to include CLIP's image tower, if the training run used one.
        base: An additional path to search for the model that the run started from.

    Raises:
        ModelError: If the checkpoint is corrupt or does not describe a complete pipeline, or if its
            base model is missing.
    """
    found = find_latest_weights(path, prefer_checkpoint=to_train)
    if not isinstance(found, Checkpoint):
        return found
    found.check_model_is_complete()
    resolve_original = None
    if is_lora_without_motion(found.state) or has_teacher_without_motion(found.state):
        resolve_original = partial(_resolve_source, add_motion=False)
    with _convert_disk_full_error(str(path)):
        return get_cached_checkpoint(found, _resolve_source, to_train, base, resolve_original)


def _resolve_source(name: str, add_motion: bool = True) -> Path:
    """Return the folder of a training run's base model, resolving `name` as training does."""
    path = Path(name)
    if path.is_dir() and not (is_official_checkpoint(name) or is_training_output(path)):
        return path  # may hold only some of a model's components
    return resolve(name, to_train=True, add_motion=add_motion).folder


@contextmanager
def _convert_disk_full_error(name: str) -> Iterator[None]:
    """Raise ModelError if the disk fills up while the model `name` is written to the cache."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        raise ModelError(
            f"Not enough disk space in {get_cache_root()} to convert {name}. Free up several GB, "
            "or set XDG_CACHE_HOME to a folder on another disk."
        ) from None


def _find_official_files(name: str) -> OfficialFiles:
    from demo_t2v.weights.convert.download import find_downloaded_files, resolve_official_paths
    from demo_t2v.weights.convert.files import OfficialFiles

    if name in OFFICIAL_REPOSITORIES and not Path(name).exists():
        files: OfficialFiles | None = find_downloaded_files(name)
    else:
        files = OfficialFiles.find(
            Path(name if Path(name).exists() else resolve_official_paths(name))
        )
    if files is None:
        raise ModelError(f"{name} contains .pth files, but none of them is a UNet checkpoint.")
    return files


def _convert_with_cache(name: str, to_train: bool, add_motion: bool = True) -> Path:
    """Return a converted copy of the official weights, rebuilding it if a source file changed."""
    from demo_t2v.weights.convert.importer import convert

    files = _find_official_files(name)
    if files.motion_encoder is None and not add_motion:
        to_train = False  # only a motion branch needs the image tower
    states = [(str(file.resolve()), file.stat().st_size, file.stat().st_mtime_ns) for file in files]
    source = (
        [_CONVERSION_VERSION, states, "to train"] if to_train else [_CONVERSION_VERSION, states]
    )
    start_motion = to_train and files.motion_encoder is None

    def write(folder: Path) -> None:
        announce = partial(log_conversion, name, folder)
        with atomic_write(folder) as new:  # a unique name, as the lock may not reach other nodes
            convert(files, new, start_motion=start_motion, image_tower=to_train, on_write=announce)

    with _convert_disk_full_error(name):
        return get_cached_folder(compute_short_hash(json.dumps(source)), write)


def has_added_motion_branch(model: ModelInfo) -> bool:
    """Return True if resolving `model.name` for training added a motion branch to its weights."""
    path = Path(model.name)
    if model.folder == path or is_training_output(path) or not is_official_checkpoint(model.name):
        return False
    try:
        return model.has_motion and _find_official_files(model.name).motion_encoder is None
    except ModelError:  # the files were moved during training
        return False


def resolve_component(name: str, *kinds: str) -> Path:
    """Resolve a folder or Hub repository that holds a single component to a local folder.

    The component's `config.json` must name one of the types in `kinds` (see `check_component`).
    Raises ModelError if the component is missing or has another type, and ConnectionError if the
    Hub is unreachable.
    """
    folder = Path(name)
    check = partial(check_component, name, kinds=kinds)
    if path_exists(folder):
        check(read_json_object(folder / "config.json"))
        return folder
    if not HUB_ID.fullmatch(name):
        raise ModelError(f"{name} is neither a folder nor a Hub repository (org/name).")
    from demo_t2v.weights.hub_download import download

    return download(name, {"config.json": check})


def load_pipeline(name: str, device: str = "auto", dtype: Dtype = "auto") -> DemoPipeline:
    """Resolve and load a model; shorthand for `resolve(name).load(device, dtype)`."""
    return resolve(name, device=device, dtype=dtype).load(device, dtype)
