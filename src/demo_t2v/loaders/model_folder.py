"""Define the layout of model folders and check that a folder is complete.

diffusers and transformers silently replace missing weights with random values, and a missing
tokenizer with an empty one. The functions in this module raise ModelError in these cases.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from demo_t2v.conditioning.speed import FILE as SPEED_FILE
from demo_t2v.conditioning.vocabulary import FILE as VOCABULARY_FILE
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ModelError
from demo_t2v.core.run_folder import LORA_WEIGHTS, MODEL_INDEX
from demo_t2v.loaders.weight_variants import (
    find_sole_variant,
    get_weights_folder,
    group_weights,
    has_all_shards,
    list_component_weight_files,
    list_variant_weight_files,
)

MODEL_FILES: Final = (MODEL_INDEX, "*/*.json", "*/*.safetensors", "*/*.txt", "*/*.model")
"""Patterns of the files that make up a model folder."""
EXTRA_FILES: Final = (SPEED_FILE, VOCABULARY_FILE, "properties.json")
"""Files in a model folder that are not part of any component. Fingerprints exclude these files."""
COMPONENT_FILES: Final = ("*.json", "*.safetensors", "*.bin", "*.txt", "*.model")
"""Patterns of the files in a single-component folder."""
BASE_KEY: Final = "base_model"
BASE_FOLDER: Final = "base"
"""The subfolder in which an adapted model holds a base model that is not built in."""
DEFAULT_KEYS: Final = ("num_inference_steps", "guidance_scale", "negative_prompt")
"""The pipeline config keys that store default call arguments."""
_TOKENIZER_FILES: Final = (("tokenizer.json",), ("vocab.json", "merges.txt"), ("spiece.model",))


def get_pipeline_class_name(index: Mapping[str, Any]) -> str:
    """Return the name of the pipeline class in `model_index.json`.

    The class may be stored as a string or as a [file, class] list. Motion pipeline classes, which
    appear in server exports, are mapped to their parent class. For example, `WanMotionPipeline`
    becomes `WanPipeline`.
    """
    name = index.get("_class_name", "(none)")
    return str(name[-1] if isinstance(name, list) else name).replace("MotionPipeline", "Pipeline")


def check_files(folder: Path, index: Mapping[str, Any], without: Collection[str] = ()) -> None:
    """Raise ModelError if a component lacks required files. Components in `without` are skipped.

    For example, if the tokenizer files are missing, transformers silently builds an empty tokenizer
    that encodes all prompts identically.
    """
    for name, _, kind in iter_components(index):
        if name in without:
            continue
        if not (folder / name).is_dir():
            raise ModelError(f"{folder / name} is missing, so the model folder is incomplete.")
        if "Tokenizer" in kind:
            check_tokenizer(folder / name)
            continue
        files = [folder / name / file for file in _get_config_names(kind)]
        if not any(file.is_file() for file in files):
            raise ModelError(f"{files[0]} is missing, so the model folder is incomplete.")


def _get_config_names(kind: str) -> Sequence[str]:
    """Return the possible config file names for a component class."""
    if "Scheduler" in kind:
        return ("scheduler_config.json",)
    if "Processor" in kind or "FeatureExtractor" in kind:  # e.g. CLIP's image processor
        return "preprocessor_config.json", "processor_config.json"
    return ("config.json",)


def get_component_folder(folder: Path, name: str) -> Path:
    """Return a component's subfolder, or `folder` itself if it holds only that component."""
    is_standalone = (folder / "config.json").is_file() and not (folder / name).exists()
    return get_weights_folder(folder if is_standalone else folder / name)


def check_tokenizer(folder: Path) -> None:
    """Raise ModelError if a tokenizer folder lacks its vocabulary files."""
    if not any(all((folder / file).is_file() for file in files) for files in _TOKENIZER_FILES):
        raise ModelError(
            f"{folder} must contain either tokenizer.json or both vocab.json and merges.txt. "
            "Download the tokenizer again."
        )


def list_component_folders(folder: Path) -> list[Path]:
    """List the folders of a model's components with weights, ignoring others such as `loras`."""
    folders = sorted(config.parent for config in folder.glob("*/config.json"))
    try:
        index = json.loads((folder / MODEL_INDEX).read_bytes())
    except (OSError, ValueError):
        return folders
    return [component for component in folders if component.name in index]


def infer_variant(folder: Path) -> str | None:
    """Return the weight variant to load, such as `fp16`, or None for the default weights.

    A variant is selected if any component has weights only in that variant.
    """
    components = list_component_folders(folder)
    return find_sole_variant(group_weights(component.glob("*")) for component in components)


def has_weights(folder: Path, without: Collection[str] = ()) -> bool:
    """Return True if a component or model folder has all the files needed to load it.

    Components listed in `without` are not checked.
    """
    if not (folder / MODEL_INDEX).is_file():
        return (folder / "config.json").is_file() and has_all_shards(
            list_component_weight_files(folder)
        )
    variant = infer_variant(folder)
    try:
        index = json.loads((folder / MODEL_INDEX).read_text(encoding="utf-8"))
        check_files(folder, index, without)
        if index.get(BASE_KEY) == BASE_FOLDER:
            return (folder / "unet" / LORA_WEIGHTS).is_file() and has_weights(folder / BASE_FOLDER)
    except ValueError:  # includes ModelError
        return False
    return all(
        has_all_shards(list_variant_weight_files(network, variant))
        for network in list_component_folders(folder)
        if network.name not in without
    )


def link_or_copy(source: Path, target: Path) -> None:
    """Hard-link a weight file, falling back to a copy."""
    try:
        os.link(source.resolve(), target)  # files in the Hub cache are symlinks
    except OSError:
        shutil.copyfile(source, target)


def remove_local_paths(folder: Path) -> None:
    """Remove the paths that diffusers and transformers record from a saved model's configs."""
    files = [*folder.glob(MODEL_INDEX)]
    for name, _, _ in iter_components(json.loads(files[0].read_bytes()) if files else {}):
        files += (folder / name / config for config in ("config.json", "tokenizer_config.json"))
    for file in filter(Path.is_file, files):
        config = json.loads(file.read_bytes())
        kept = {k: v for k, v in config.items() if k not in ("_name_or_path", "name_or_path")}
        if kept != config:
            with atomic_write(file) as partial:  # the file may be a hard link
                partial.write_bytes(json.dumps(kept, indent=2).encode() + b"\n")


def iter_components(index: Mapping[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield the name, module and class of each non-null component in `model_index.json`.

    Entries that are lists of numbers, such as `guidance_interval`, are not components and are
    skipped.
    """
    for name, value in index.items():
        if isinstance(value, list | tuple) and name != "_class_name" and isinstance(value[0], str):
            yield name, value[0], str(value[1])
