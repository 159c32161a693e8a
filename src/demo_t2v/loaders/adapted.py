"""Read and write adapted models, such as `sprites-fast`: a LoRA and a reference to its base model.

An adapted model stores a DDIM scheduler and, in its `unet` folder, a LoRA instead of full weights.
Its `model_index.json` holds the default call arguments and the path of the base model, which is
either built in or in the subfolder `base`.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.base_paths import find_base_path, format_base_path
from demo_t2v.core.errors import ModelError
from demo_t2v.core.path_checks import make_folder
from demo_t2v.core.run_folder import MODEL_INDEX
from demo_t2v.loaders.built_in import BUILT_IN, DEFAULT_MODEL
from demo_t2v.loaders.fingerprint import hash_components
from demo_t2v.loaders.model_folder import (
    BASE_FOLDER,
    BASE_KEY,
    DEFAULT_KEYS,
    EXTRA_FILES,
    iter_components,
    link_or_copy,
    remove_local_paths,
)
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.upgrades import upgrade_base

_VERSION_KEY: Final = "base_model_version"
"""Distinguishes the weights of `tiny`, whose folder is the same in every release."""
_HASH_KEY: Final = "base_model_hash"
"""Identifies the weights of a base model that is not built in."""


def get_base_model_folder(folder: Path, index: Mapping[str, Any]) -> Path | None:
    """Return the base model folder of an adapted model, or None for a complete model.

    Raises:
        ModelError: If the base is not a complete model, or its weights have changed.
    """
    if (name := index.get(BASE_KEY)) is None:
        return None
    base, file = find_base_path(folder, str(name)), folder / MODEL_INDEX
    if not (base / "unet" / "config.json").is_file():
        raise ModelError(
            f"`base_model` in {file} points to {name}, which is not a complete model folder."
        )
    if isinstance(recorded := index.get(_HASH_KEY), str) and recorded != hash_components(base):
        raise ModelError(
            f"The weights in {base} have changed since {folder} was distilled from them. Restore "
            f"them, or if only their dtype or sharding changed, remove `{_HASH_KEY}` from {file}."
        )
    if base.resolve() == BUILT_IN[DEFAULT_MODEL].resolve():
        return BUILT_IN.get(str(upgrade_base(index.get(_VERSION_KEY, DEFAULT_MODEL))), base)
    return base


def read_adapted_defaults(folder: Path, index: Mapping[str, Any]) -> dict[str, Any]:
    """Return an adapted model's default call arguments, or raise ModelError if any are missing."""
    if missing := [key for key in DEFAULT_KEYS if key not in index]:
        raise ModelError(f"{folder / MODEL_INDEX} is missing required keys: {', '.join(missing)}.")
    return {key: index[key] for key in DEFAULT_KEYS}


def write_adapted_index(folder: Path, base: Path, config: Mapping[str, Any]) -> None:
    """Write an adapted model's index from a pipeline's config, and include a custom `base`."""
    index = {"_class_name": "DemoPipeline"} | {key: config[key] for key in DEFAULT_KEYS}
    if base.resolve() in map(Path.resolve, BUILT_IN.values()):
        index[BASE_KEY] = format_base_path(base)
        if base.resolve() == BUILT_IN[DEFAULT_MODEL].resolve():
            index[_VERSION_KEY] = "tiny-0.7"
    else:
        _link_model(base, folder / BASE_FOLDER)
        index |= {BASE_KEY: BASE_FOLDER, _HASH_KEY: hash_components(base)}
    make_folder(folder)
    text = json.dumps(index, indent=2, sort_keys=True) + "\n"
    (folder / MODEL_INDEX).write_text(text, encoding="utf-8")


def _link_model(source: Path, target: Path) -> None:
    """Copy a model's files. The weights are hard-linked if possible, so they take no space."""
    files = [source / name for name in (MODEL_INDEX, *EXTRA_FILES)]
    for name, _, _ in iter_components(read_json_object(source / MODEL_INDEX)):
        files += (source / name).glob("[!.]*")
    for file in filter(Path.is_file, files):
        copy = target / file.relative_to(source)
        make_folder(copy.parent)
        # An editor would change a config through its link.
        (link_or_copy if file.suffix == ".safetensors" else shutil.copyfile)(file, copy)
    remove_local_paths(target)
