"""Check that the weights that generate a video are those whose hashes its record has."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import WeightsChangedError
from demo_t2v.inference.records import LORA_SCALING
from demo_t2v.inference.request import build_manifest_settings
from demo_t2v.loaders.mapped_weights import MappedWeights, list_weight_files
from demo_t2v.weights.model import ModelInfo


def watch_weights(model: ModelInfo) -> MappedWeights:
    """Watch the files of a model that is about to be loaded, and fix its fingerprint."""
    files = list_weight_files(model.folder, model.components_folder)
    files = [file for file in files if file.parent.name not in model.single_files]
    files += [file.path for file in model.single_files.values()]
    _ = model.fingerprint
    return MappedWeights(model.name, files)


def check_fingerprint(model: ModelInfo, planned: str) -> None:
    """Raise WeightsChangedError if a model's files no longer have the `planned` fingerprint."""
    if replace(model).fingerprint != planned:
        raise WeightsChangedError.of(model.name)


def check_custom_weights(
    model: ModelInfo, config: InferenceConfig, planned: Mapping[str, Any]
) -> None:
    """Raise WeightsChangedError if a LoRA or another file lacks its hash in `planned` settings."""
    for key, value in build_manifest_settings(config, model).items():
        if (key.endswith("_hash") or key == LORA_SCALING) and value != planned[key]:
            option = "lora" if key == LORA_SCALING else key.removesuffix("_hash")
            raise WeightsChangedError.of(f"`{option}`")
