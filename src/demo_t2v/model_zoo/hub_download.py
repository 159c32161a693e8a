"""Downloads a model from the hub, where there is room for it."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import huggingface_hub as hub

from demo_t2v.core.atomic_io import path_exists
from demo_t2v.core.devices import name_and_memory, process_device, resolve_device
from demo_t2v.core.hub import Repository, RepositoryError
from demo_t2v.core.hub import download as download_files
from demo_t2v.loaders.model_folder import (
    COMPONENT_FILES,
    EXTRA_FILES,
    MODEL_FILES,
    ModelError,
    files_to_load,
    has_weights,
)
from demo_t2v.model_zoo.memory import ITEM_BYTES
from demo_t2v.model_zoo.model import Dtype
from demo_t2v.model_zoo.readers import read_object

_log = logging.getLogger(__name__)
_LARGE: Final = 1 << 30
"""Size in bytes from which a message announces a download."""


def download(
    name: str,
    checks: Mapping[str, Callable[[Mapping[str, Any]], None]],
    device: str = "auto",
    dtype: Dtype = "float32",
) -> Path:
    """The folder of a hub repository's model in the hub's cache.

    `checks` are by the names of the files that may describe it: `model_index.json` of a whole model
    or `config.json` of a single component. Each gets the content of its file before weights are
    downloaded, and raises ModelError for another kind. Raises ModelError for a repository without a
    model, and for weights that fit neither the disk nor, in the precision `dtype`, the memory;
    ConnectionError.
    """

    def choose(repository: Repository) -> list[str]:
        config = next((file for file in checks if file in repository.files), None)
        if config is None:
            missing = " and no ".join(checks)
            raise ModelError(f"{name}: the hub's repository is no diffusers model (no {missing})")
        folder = repository.download([config])
        checks[config](read_object(folder / config))
        patterns = COMPONENT_FILES if config == "config.json" else (*MODEL_FILES, *EXTRA_FILES)
        files = files_to_load(repository.files, patterns)
        weights = [file for file in files if file.endswith((".safetensors", ".bin"))]
        if has_weights(folder):  # perhaps of a variant that Python code asked for
            return [file for file in files if file not in weights]
        _check_room(repository, weights, resolve_device(device, dtype)[1])
        return files

    if path_exists(Path(name)):
        raise ModelError(f"{name}: is no folder of a model")
    try:
        folder = download_files(name, choose, has_weights, EXTRA_FILES)
    except RepositoryError as error:
        raise ModelError(str(error)) from None
    config = next(file for file in checks if (folder / file).is_file())
    checks[config](read_object(folder / config))  # without a network nothing has read it yet
    return folder


def _check_room(repository: Repository, weights: Sequence[str], precision: str) -> None:
    """Announce a large download. Raises ModelError where there is no room for the model."""
    name, missing = repository.name, repository.missing_bytes(weights)
    folder = Path(hub.constants.HF_HUB_CACHE)
    while not folder.exists():
        folder = folder.parent
    _compare(name, f"disk space in {folder}", missing, shutil.disk_usage(folder).free)
    if missing <= _LARGE:
        return
    values = sum(repository.count_values(file) for file in weights if file.endswith("safetensors"))
    size = values * ITEM_BYTES[precision]
    rooms = (name_and_memory(device)[1] for device in {"cpu", process_device()})
    _compare(name, f"memory in {precision}", size, sum(rooms))
    line = "%s: %.1f GB of weights to download, %.1f GB to hold in memory"
    _log.warning(line, name, missing / 1e9, size / 1e9)


def _compare(name: str, what: str, needed: int, room: int) -> None:
    if needed > room:
        raise ModelError(
            f"{name}: its weights need {needed / 1e9:.1f} GB of {what}, and there are "
            f"{room / 1e9:.1f} GB"
        )
