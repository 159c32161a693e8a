"""Build complete model folders in the cache from checkpoints, LoRAs and official weights."""

from __future__ import annotations

import errno
import json
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.checkpoint_state import SourceModel
from demo_t2v.core.errors import ModelError, UserError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.core.run_folder import LORA_WEIGHTS
from demo_t2v.loaders.base_model import CUSTOM, NAME_FILE, find_base, identify_built_in_model
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.fingerprint import (
    FINGERPRINT,
    compute_fingerprint,
    fingerprint_weights,
    get_cache_root,
    get_cached_folder,
    log_conversion,
)
from demo_t2v.loaders.mapped_weights import MappedWeights, list_weight_files
from demo_t2v.loaders.model_folder import get_component_folder
from demo_t2v.loaders.model_properties import ModelProperties
from demo_t2v.loaders.sources import OFFICIAL_REPOSITORIES, find_file, is_official_checkpoint
from demo_t2v.loaders.training_runs import (
    Checkpoint,
    has_source_weights,
    has_teacher_without_motion,
    is_lora_without_motion,
    list_checkpoint_models,
    suggest_lora_usage,
)

if TYPE_CHECKING:
    from demo_t2v.pipeline import DemoPipeline
    from demo_t2v.weights.convert.files import OfficialFiles
    from demo_t2v.weights.model import ModelInfo

_VERSION: Final = 1  # increment when the conversion output changes
_OFFICIAL_VERSION: Final = 2  # the same for official weights
_PREFIX: Final = "checkpoint-"
_MAX_UNUSED_SECONDS: Final = 24 * 3600
"""How long, in seconds, an unused model copy stays in the cache.

Copies made for inference expire because each copy is as large as the model. Copies used as the
starting point of a training run never expire.
"""
Resolver = Callable[[str, bool], Path]
"""Maps the name of a model and `add_motion` to the folder that training would use."""


def convert_checkpoint(
    checkpoint: Checkpoint, resolve: Resolver, to_train: bool, base: Path | None
) -> Path:
    """Return the cached model folder for a checkpoint, creating the folder if necessary.

    Args:
        checkpoint: The checkpoint.
        resolve: Finds a source model that is no longer at its recorded path.
        to_train: Whether to include CLIP's image tower, if the training run used one.
        base: An additional path to search for the source models.

    Raises:
        ModelError: If the checkpoint is incomplete, or a source model is missing or has changed.
    """
    checkpoint.check_model_is_complete()
    state = checkpoint.state
    lacks_motion = is_lora_without_motion(state) or has_teacher_without_motion(state)
    sources, model = checkpoint.state.sources or {}, checkpoint.state.model or {}
    hashes = [fingerprint_weights(file, ()) for file in checkpoint.files]
    hashes += [source.fingerprint for source in sources.values()]
    fingerprint = compute_short_hash(json.dumps([_VERSION, hashes, model]))

    @cache
    def locate(key: str) -> Path:
        if lacks_motion:
            with suppress(ModelError):
                return _locate_source(checkpoint, sources[key], lambda n: resolve(n, False), base)
        return _locate_source(checkpoint, sources[key], lambda n: resolve(n, True), base)

    def locate_image_encoder() -> Path:
        # A run without a motion branch used a copy of the official weights without the image tower.
        if lacks_motion and is_official_checkpoint(sources["clip"].name):
            with suppress(UserError):
                return resolve(sources["clip"].name, True)
        return locate("clip")

    def list_files() -> list[Path]:
        folders = {locate(key) for key, _ in model["components"].values()}
        return [*checkpoint.files, *list_weight_files(*folders)]

    def build() -> DemoPipeline:
        from demo_t2v.weights.checkpoint_pipeline import load_checkpoint

        return load_checkpoint(checkpoint, locate)

    clip = locate_image_encoder if to_train else None
    return _cache_pipeline(checkpoint.folder, fingerprint, list_files, build, clip)


def merge_lora_into_base(path: Path, resolve: Resolver, to_train: bool) -> Path:
    """Return a cached copy of a LoRA's base model with the LoRA merged in.

    Raises ModelError if the base model is unknown or missing.
    """
    file, name = find_file(path, "LoRA", [LORA_WEIGHTS]), None
    with suppress(ModelError):
        name = find_base(file, "LoRA")
    if name is None:
        raise ModelError(f"{path} is a LoRA, not a model. {suggest_lora_usage(path)}")
    base = resolve(str(BUILT_IN.get(name, name)), False)
    hashes = [_VERSION, fingerprint_weights(file, ()), compute_fingerprint(base)]

    def build() -> DemoPipeline:
        pipeline = _load_pipeline(base)
        pipeline.load_lora_weights(file)
        pipeline.fuse_lora()
        pipeline.unload_lora_weights()
        return pipeline

    fingerprint = compute_short_hash(json.dumps(hashes))
    clip = (lambda: base) if to_train else None
    return _cache_pipeline(path, fingerprint, partial(list_weight_files, base), build, clip)


def merge_adapted_model(model: ModelInfo) -> Path:
    """Return a cached copy of an adapted model with its LoRA merged in, for use in training."""
    build = partial(_load_pipeline, model.folder)
    list_files = partial(list_weight_files, model.folder, model.components_folder)
    folder = _cache_pipeline(
        model.folder, model.fingerprint, list_files, build, lambda: model.folder
    )
    if ModelProperties.read(folder) is None and model.properties != ModelProperties():
        with suppress(OSError):  # the fingerprint that names the copy excludes the properties
            model.properties.write(folder)
    name = identify_built_in_model(model.folder)
    if name not in (identify_built_in_model(folder), CUSTOM):
        with suppress(OSError), atomic_write(folder / NAME_FILE) as file:
            file.write_text(name, encoding="utf-8")
    return folder


def convert_official_weights(name: str, to_train: bool, add_motion: bool) -> Path:
    """Return a converted copy of the official weights, rebuilding it if a source file changed."""
    from demo_t2v.weights.convert.importer import convert

    files = find_official_files(name)
    if files.motion_encoder is None and not add_motion:
        to_train = False  # only a motion branch needs the image tower
    states = [(str(file.resolve()), file.stat().st_size, file.stat().st_mtime_ns) for file in files]
    source = [_OFFICIAL_VERSION, states, "to train"] if to_train else [_OFFICIAL_VERSION, states]
    start_motion = to_train and files.motion_encoder is None

    def write(folder: Path) -> None:
        announce = partial(log_conversion, name, folder)
        with atomic_write(folder) as new:  # a unique name, as the lock may not reach other nodes
            convert(files, new, start_motion=start_motion, image_tower=to_train, on_write=announce)

    with _convert_disk_full_error(name):
        return get_cached_folder(compute_short_hash(json.dumps(source)), write)


def find_official_files(name: str) -> OfficialFiles:
    """Return the official weight files that `name` refers to, or raise ModelError."""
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


def _load_pipeline(folder: Path) -> DemoPipeline:
    from demo_t2v.pipeline import DemoPipeline

    silence_library_logs()
    return DemoPipeline.from_pretrained(folder)


def _cache_pipeline(
    source: Path,
    fingerprint: str,
    list_files: Callable[[], Iterable[Path]],
    build: Callable[[], DemoPipeline],
    locate_clip: Callable[[], Path] | None,
) -> Path:
    """Save a pipeline in the cache. Only a copy for training has `locate_clip`.

    `list_files` returns the weight files that `build` reads, or raises if a source is missing.
    """

    def write(folder: Path) -> None:
        _delete_unused_copies()
        mapped = MappedWeights(str(source), list_files())
        pipeline = build()
        networks = [part for part in pipeline.components.values() if hasattr(part, "parameters")]
        size = sum(weight.nbytes for network in networks for weight in network.parameters())
        log_conversion(source, folder, size)
        with atomic_write(folder) as new:
            pipeline.save_pretrained(new)
            mapped.check(was_loading=True)
            clip = locate_clip and get_component_folder(locate_clip(), "clip")
            if clip and (clip / "config.json").is_file():  # for the regularization loss
                shutil.copytree(clip, new / "clip")
            # Rounding, paths and library versions make the files differ between machines.
            (new / FINGERPRINT).write_text(fingerprint, encoding="utf-8")

    with _convert_disk_full_error(str(source)):
        folder = get_cached_folder(fingerprint if locate_clip else _PREFIX + fingerprint, write)
    with suppress(OSError):  # the cache may be read-only
        os.utime(folder)
    return folder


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


def _locate_source(
    checkpoint: Checkpoint,
    source: SourceModel,
    resolve: Callable[[str], Path],
    base: Path | None,
) -> Path:
    """Locate the exact pretrained weights that a training run started from.

    Raises ModelError if the weights cannot be found.
    """

    def list_candidates() -> Iterator[Path]:
        yield Path(source.folder)
        names = [base.as_posix(), source.name] if base else [source.name]
        for name in names:
            related = (Path(name), *list_checkpoint_models(Path(name)))
            if checkpoint.folder.resolve() not in map(Path.resolve, related):  # avoid a cycle
                with suppress(UserError):
                    yield resolve(name)

    problem = "was not found"
    for folder in filter(Path.is_dir, list_candidates()):
        if has_source_weights(folder, source):
            return folder
        problem = "has changed since training"
    raise ModelError(
        f"{checkpoint.folder} stores only the trained weights, and the model it was trained from "
        f"({source.name}) {problem}. Restore that model, or specify its location with `demo-t2v "
        f"convert {checkpoint.folder} OUT --base FOLDER`."
    )


def _delete_unused_copies() -> None:
    for folder in get_cache_root().glob(f"{_PREFIX}*/"):
        with suppress(OSError):  # another process may be cleaning up too
            if time.time() - folder.stat().st_mtime > _MAX_UNUSED_SECONDS:
                # Rename first, so that a partly deleted folder is never loaded.
                shutil.rmtree(folder.rename(folder.with_suffix(".deleted")))
