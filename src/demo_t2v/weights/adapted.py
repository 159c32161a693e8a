"""Save adapted models (a LoRA plus a reference to its base model) and merge them for training.

See `get_base_model_folder` for the folder format.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

import torch

from demo_t2v.core.atomic_io import atomic_write, make_folder
from demo_t2v.core.base_paths import format_base_path
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.core.run_folder import MODEL_INDEX
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.base_model import CUSTOM, NAME_FILE, identify_built_in_model, to_stored_name
from demo_t2v.weights.fingerprint import FINGERPRINT, get_cached_folder, hash_components
from demo_t2v.weights.model import ModelInfo
from demo_t2v.weights.model_folder import (
    BASE_HASH_KEY,
    BASE_KEY,
    BASE_VERSION_KEY,
    DEFAULT_KEYS,
    DEFAULT_MODEL,
)


def save_adapted_model(pipeline: DemoPipeline, folder: Path, base: Path) -> None:
    """Save a pipeline's UNet LoRA, scheduler and default settings as an adapted model.

    `base` is the folder of the model that the LoRA was trained on.
    """
    make_folder(folder)
    pipeline.save_lora_weights(folder / "unet")
    pipeline.scheduler.save_pretrained(folder / "scheduler")
    index = {"_class_name": type(pipeline).__name__, BASE_KEY: format_base_path(base)}
    index |= {key: pipeline.config[key] for key in DEFAULT_KEYS}
    if (name := identify_built_in_model(base)) == DEFAULT_MODEL:
        index[BASE_VERSION_KEY] = to_stored_name(name)
    if name == CUSTOM:
        index[BASE_HASH_KEY] = hash_components(base)
    text = json.dumps(index, indent=2, sort_keys=True) + "\n"
    (folder / MODEL_INDEX).write_text(text, encoding="utf-8")


def materialize_adapted_model(model: ModelInfo) -> Path:
    """Return a cached copy of an adapted model with its LoRA merged in, for use in training."""

    def write(complete: Path) -> None:
        pipeline = DemoPipeline.from_pretrained(model.folder, dtype=torch.float32)
        with atomic_write(complete) as partial:
            pipeline.save_pretrained(partial)
            # Keep the source's fingerprint, because rounding, paths and library versions make the
            # merged files differ between machines.
            (partial / FINGERPRINT).write_text(model.fingerprint, encoding="utf-8")

    silence_library_logs()
    folder = get_cached_folder(model.fingerprint, write)
    name = identify_built_in_model(model.folder)
    if name != identify_built_in_model(folder) and name != CUSTOM:
        # Write this file separately, because folders cached by earlier versions do not have it.
        with suppress(OSError), atomic_write(folder / NAME_FILE) as partial:
            partial.write_text(name, encoding="utf-8")
    return folder
