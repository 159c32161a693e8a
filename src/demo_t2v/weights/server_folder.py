"""Export a model for servers that expect the pipeline class as a plain string.

SGLang and vLLM-Omni expect `_class_name` in `model_index.json` to be a string. In a regular saved
folder it is a [file, class] list, because `DiffusionPipeline` needs that form to find
`pipeline.py`.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import torch

from demo_t2v.backbones.specs import get_motion_pipeline_name, get_spec
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.core.run_folder import MODEL_INDEX
from demo_t2v.loaders.adapted import get_base_model_folder
from demo_t2v.loaders.model_folder import (
    EXTRA_FILES,
    infer_variant,
    iter_components,
    link_or_copy,
    remove_local_paths,
)
from demo_t2v.loaders.pipeline_folder import write_import_stub, write_import_stubs
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.weight_variants import list_variant_weight_files
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.model import ModelInfo

_TEXT_FILE_PATTERNS: Final = ("*.json", "*.txt", "*.model")


def check_servable(index: Mapping[str, Any]) -> None:
    """Raise UserError if SGLang and vLLM-Omni cannot run the model described by `index`."""
    if (spec := get_spec(index)).min_versions:
        raise UserError(
            f"{spec.family} cannot be exported because it needs a newer diffusers version than "
            "SGLang and vLLM-Omni support. Serve the model with `demo-t2v web` instead."
        )


def write_server_folder(model: Path, folder: Path) -> None:
    """Write a model folder that SGLang and vLLM-Omni can load.

    The weights are hard-linked from `model`, or copied if linking fails. Variant suffixes are
    removed from the file names because SGLang does not request a variant. An adapted model is saved
    with merged weights. Raises UserError if `folder` exists or is inside `model`.
    """
    if folder.resolve().is_relative_to(model.resolve()):
        raise UserError(
            f"The output folder {folder} is inside the model folder. Choose a different location."
        )
    index = read_json_object(model / MODEL_INDEX)
    check_servable(index)
    variant = infer_variant(model)
    with atomic_write(folder, new_folder=True) as partial:
        for name, _, _ in iter_components(index):
            (partial / name).mkdir()
            _write_component(model / name, partial / name, variant)
        for name in (MODEL_INDEX, *EXTRA_FILES):
            if (model / name).is_file():
                shutil.copyfile(model / name, partial / name)
        if get_base_model_folder(model, index):
            silence_library_logs()
            DemoPipeline.from_pretrained(model, dtype=torch.float32).save_pretrained(partial)
        remove_local_paths(partial)
        _write_pipeline_class(partial, ModelInfo.read(str(model), model).pipeline_class_name)


def _write_component(source: Path, target: Path, variant: str | None) -> None:
    """Write a component's files, hard-linking the weights if possible."""
    weights = list_variant_weight_files(source, variant)
    suffix = f".{variant}" if variant else ""
    for file in weights:
        link_or_copy(file, target / file.name.replace(suffix, "", 1))
    for file in (file for pattern in _TEXT_FILE_PATTERNS for file in source.glob(pattern)):
        if file.name.startswith("._"):
            continue
        text = file.read_bytes()
        if ".index." in file.name:  # the shard index
            if not weights or weights[0].name.encode() not in text:
                continue
            text = text.replace(suffix.encode(), b"")
        (target / file.name.replace(suffix, "", 1)).write_bytes(text)


def _write_pipeline_class(folder: Path, kind: str) -> None:
    """Write `pipeline.py`, and store the class name in `model_index.json` as a plain string."""
    if motion_pipeline := get_motion_pipeline_name(kind):
        kind = motion_pipeline
        write_import_stub(folder / "pipeline.py", "demo_t2v.motion_pipelines", kind)
    else:
        write_import_stubs(folder)
    file = folder / MODEL_INDEX
    index = read_json_object(file) | {"_class_name": kind}
    file.write_text(json.dumps(index, indent=2, sort_keys=True) + "\n", encoding="utf-8")
