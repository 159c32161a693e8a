"""Convert training checkpoints to complete model folders in the cache."""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.checkpoint_state import SourceModel
from demo_t2v.core.errors import ModelError, UserError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.weights.fingerprint import (
    FINGERPRINT,
    fingerprint_weights,
    get_cache_root,
    get_cached_folder,
    log_conversion,
)
from demo_t2v.weights.sources import is_official_checkpoint
from demo_t2v.weights.training_runs import Checkpoint, has_source_weights, list_checkpoint_models

_VERSION: Final = 1  # increment when the conversion output changes
_PREFIX: Final = "checkpoint-"
_MAX_UNUSED_SECONDS: Final = 24 * 3600
"""How long, in seconds, an unused model copy stays in the cache.

Copies made for inference expire because each copy is as large as the model. Copies used as the
starting point of a training run never expire.
"""


def get_cached_checkpoint(
    checkpoint: Checkpoint,
    resolve: Callable[[str], Path],
    to_train: bool,
    base: Path | None,
    resolve_original: Callable[[str], Path] | None = None,
) -> Path:
    """Return the cached model folder for a checkpoint, creating the folder if necessary.

    Args:
        checkpoint: A checkpoint whose `state.json` describes a complete pipeline.
        resolve: A function that maps the name of a source model to its folder. It is called if the
            source model is no longer at its recorded path.
        to_train: Whether to include CLIP's image tower, if the training run used one.
        base: An additional path to search for the source models.
        resolve_original: Like `resolve`, but without adding a motion branch. It is tried first.

    Raises:
        ModelError: If a source model is missing or has changed since training.
    """
    sources, model = checkpoint.state.sources or {}, checkpoint.state.model or {}
    hashes = [fingerprint_weights(file, ()) for file in checkpoint.files]
    hashes += [source.fingerprint for source in sources.values()]
    fingerprint = compute_short_hash(json.dumps([_VERSION, hashes, model]))

    @cache
    def locate(key: str) -> Path:
        if resolve_original is not None:
            with suppress(ModelError):
                return _locate_source(checkpoint, sources[key], resolve_original, base)
        return _locate_source(checkpoint, sources[key], resolve, base)

    def locate_image_encoder() -> Path:
        # A run without a motion branch used a copy of the official weights without the image tower.
        if resolve_original is not None and is_official_checkpoint(sources["clip"].name):
            with suppress(UserError):
                return resolve(sources["clip"].name)
        return locate("clip")

    def write(folder: Path) -> None:
        for key, _ in model["components"].values():
            locate(key)  # report a missing source before the slow import
        from demo_t2v.weights.checkpoint_pipeline import copy_image_encoder, load_checkpoint

        _delete_unused_copies()
        pipeline = load_checkpoint(checkpoint, locate)
        networks = [part for part in pipeline.components.values() if hasattr(part, "parameters")]
        size = sum(weight.nbytes for network in networks for weight in network.parameters())
        log_conversion(checkpoint.folder, folder, size)
        with atomic_write(folder) as partial:
            pipeline.save_pretrained(partial)
            if to_train:
                copy_image_encoder(locate_image_encoder(), partial)
            (partial / FINGERPRINT).write_text(fingerprint, encoding="utf-8")

    folder = get_cached_folder(fingerprint if to_train else _PREFIX + fingerprint, write)
    with suppress(OSError):  # the cache may be read-only
        os.utime(folder)
    return folder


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
        for name in (base.as_posix(), source.name) if base else (source.name,):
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
