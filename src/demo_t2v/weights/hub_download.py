"""Download a model from the Hugging Face Hub after checking disk space and memory."""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import huggingface_hub as hub

from demo_t2v.backbones.activations import ITEM_BYTES
from demo_t2v.backbones.specs import DEMO, BackboneSpec, get_spec
from demo_t2v.core.atomic_io import check_free_space, path_exists
from demo_t2v.core.errors import ModelError
from demo_t2v.core.hub import Repository, RepositoryError
from demo_t2v.core.hub import download as download_files
from demo_t2v.core.run_folder import MODEL_INDEX
from demo_t2v.weights.foreign_layouts import check_repository_layout
from demo_t2v.weights.memory import check_weights_fit
from demo_t2v.weights.memory_bounds import count_converted_bytes
from demo_t2v.weights.model import Dtype, resolve_device_for
from demo_t2v.weights.model_folder import (
    COMPONENT_FILES,
    EXTRA_FILES,
    MODEL_FILES,
    drop_duplicate_weights,
    drop_unlisted_folders,
    has_weights,
    select_files_to_load,
)
from demo_t2v.weights.readers import read_json_object

_log = logging.getLogger(__name__)
_LARGE_DOWNLOAD_BYTES: Final = 1 << 30
"""Downloads larger than this many bytes are logged."""
SizeCheck = Callable[[Mapping[str, Mapping[str, int]]], int]
"""Receives the tensor sizes of each component to download, and may raise UserError. Returns the
bytes of RAM that weights from other sources need."""


def download(
    name: str,
    checks: Mapping[str, Callable[[Mapping[str, Any]], None]],
    device: str = "auto",
    dtype: Dtype = "float32",
    replaced: Collection[str] = (),
    inspect: Callable[[Path], None] | None = None,
    check_sizes: SizeCheck | None = None,
) -> Path:
    """Download a model from a Hub repository and return its folder in the Hub cache.

    `checks` maps each file that may describe the model (`model_index.json` for a pipeline,
    `config.json` for a single component) to a validator. The validator receives the file's contents
    before any weights are downloaded, and raises ModelError if the model is unsuitable. `inspect`
    is a second validator, which receives the folder once the component configs have been
    downloaded. `check_sizes` is called before a large download.

    For the components in `replaced`, only the config is downloaded.

    Raises:
        ModelError: If the repository has no suitable model, or the weights do not fit on disk or in
            memory at `dtype`.
        ConnectionError: If the Hub is unreachable.
    """
    expected_files = " or ".join(checks)

    def is_complete(folder: Path) -> bool:
        has_configs = all((folder / part / "config.json").is_file() for part in replaced)
        return has_configs and has_weights(
            folder, (*_find_spec(folder).unused_components, *replaced)
        )

    def choose(repository: Repository) -> list[str]:
        config = next((file for file in checks if file in repository.files), None)
        if config is None:
            check_repository_layout(name, repository.files)
            raise ModelError(
                f"The Hub repository {name} is not a diffusers model because it has no "
                f"{expected_files}."
            )
        folder = repository.download([config])
        checks[config](index := read_json_object(folder / config))
        patterns = COMPONENT_FILES if config == "config.json" else (*MODEL_FILES, *EXTRA_FILES)
        files = select_files_to_load(repository.files, patterns)
        spec = _find_spec(folder)
        if spec.motion_pipeline is not None:
            files = drop_unlisted_folders(files, index, spec.unused_components)
        precision = resolve_device_for(spec, device, dtype)[1]
        configs = [file for file in files if file.endswith("config.json")]
        files = [file for file in files if file in configs or file.split("/")[0] not in replaced]
        if inspect is not None:
            inspect(repository.download([config, *configs]))
        files = drop_duplicate_weights(repository, files)
        weights = [file for file in files if file.endswith((".safetensors", ".bin"))]
        # The cached weights may be a variant downloaded through the Python API.
        if is_complete(folder):
            return [file for file in files if file not in weights]
        _check_resources(repository, spec, weights, precision, check_sizes)
        return files

    if path_exists(Path(name)):
        raise ModelError(
            f"{name} exists but is not a model folder. Expected a folder that contains "
            f"{expected_files}."
        )
    try:
        folder = download_files(name, choose, is_complete, EXTRA_FILES)
    except RepositoryError as error:
        raise ModelError(str(error)) from None
    config = next(file for file in checks if (folder / file).is_file())
    checks[config](read_json_object(folder / config))  # in offline mode, this check has not run yet
    return folder


def _find_spec(folder: Path) -> BackboneSpec:
    with suppress(ModelError):  # a single component, or a model that must be converted first
        return get_spec(read_json_object(folder / MODEL_INDEX))
    return DEMO


def _check_resources(
    repository: Repository,
    spec: BackboneSpec,
    weights: Sequence[str],
    precision: str,
    check_sizes: SizeCheck | None,
) -> None:
    """Raise ModelError if disk space or memory is insufficient, and log large downloads."""
    name, missing = repository.name, repository.count_missing_bytes(weights)
    remedy = "Free up space, or set HF_HOME to another disk."
    check_free_space(Path(hub.constants.HF_HUB_CACHE), missing, remedy, ModelError)
    if missing <= _LARGE_DOWNLOAD_BYTES:
        return
    sizes: dict[str, dict[str, int]] = defaultdict(dict)
    converted: dict[str, int] = defaultdict(int)
    for file in (file for file in weights if file.endswith("safetensors")):
        component = file.rpartition("/")[0]
        header = repository.read_header(file)
        sizes[component] |= {key: math.prod(tensor["shape"]) for key, tensor in header.items()}
        if component not in spec.float32_components:
            converted[component] += count_converted_bytes(header, precision)
    size = sum(sum(part.values()) for part in sizes.values()) * ITEM_BYTES[precision]
    size += check_sizes(sizes) if check_sizes else 0
    # DEMO can load its text encoders and its UNet in turn.
    allocated = max(converted.values(), default=0) if spec is DEMO else sum(converted.values())
    check_weights_fit(name, size, allocated, precision)
    message = "%s: Downloading %.1f GB of weights, which need %.1f GB of memory."
    _log.warning(message, name, missing / 1e9, size / 1e9)
