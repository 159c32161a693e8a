"""Export a trained model to `final/`, without changing the files of a finished run.

Output folders identify their model and LoRA by file hashes. Another version of this package or of a
library writes slightly different files for the same weights, which would count as another model.
"""

from __future__ import annotations

import ast
import json
import logging
from pathlib import Path
from typing import Final

import torch
from safetensors import SafetensorError, safe_open

from demo_t2v.core.atomic_io import (
    make_folder,
    move_path,
    remove_replaced_files,
    sync_to_disk,
    sync_tree,
    temporary_path,
)
from demo_t2v.core.errors import UserError
from demo_t2v.core.run_folder import FINAL_FOLDER, MODEL_INDEX
from demo_t2v.core.weight_files import has_same_weights
from demo_t2v.loaders.lora_files import read_lora
from demo_t2v.loaders.model_folder import (
    BASE_KEY,
    DEFAULT_KEYS,
    WEIGHT_NAME,
    get_base_model_folder,
    iter_components,
)
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.task import Task

_SAMPLING_KEYS: Final = (*DEFAULT_KEYS, "guidance_interval")
_READ_ERRORS: Final = (OSError, SafetensorError, SyntaxError, UserError, ValueError)
_log = logging.getLogger(__name__)


def export_model(task: Task, config: TrainConfig, was_finished: bool) -> None:
    """Atomically export the trained model, keeping other files in `final/` such as a model card.

    If the run `was_finished` before this command and `final/` has its weights, only missing or
    corrupt files are written, and files for which `config` sets other defaults or `model` keys.
    """
    final = config.log_dir / FINAL_FOLDER
    with temporary_path(final) as partial:
        task.export(partial)
        files = [file for file in partial.rglob("*") if file.is_file()]
        pairs = [(final / file.relative_to(partial), file) for file in files]
        weights = [(old, new) for old, new in pairs if new.suffix == ".safetensors"]
        if was_finished and weights and all(_has_same_tensors(*pair) for pair in weights):
            for old, new in pairs:
                if new.suffix != ".safetensors" and not _can_keep(old, new, config):
                    _log.warning("Writing %s, which is missing, corrupt or out of date.", old)
                    make_folder(old.parent)
                    sync_to_disk(new)
                    move_path(new, old)
                elif old in (final / MODEL_INDEX, final / "unet/config.json"):
                    _warn_about_kept_values(old, new)
        else:
            old = final / WEIGHT_NAME
            new = partial / WEIGHT_NAME
            if old.is_file() and new.is_file() and has_same_weights(old, new):
                new.unlink()
            sync_tree(partial)
            move_path(partial, final)
    remove_replaced_files(final)


def _has_same_tensors(old: Path, new: Path) -> bool:
    """Compare two weight files one tensor at a time, and the metadata that affects the result."""
    try:
        with safe_open(old, "pt") as stored, safe_open(new, "pt") as exported:
            names = exported.keys()
            if stored.keys() != names:
                return False
            if not all(torch.equal(stored.get_tensor(n), exported.get_tensor(n)) for n in names):
                return False
            if new.name == WEIGHT_NAME:  # the other peft settings depend on the version of peft
                return _read_alphas(old) == _read_alphas(new)
            metadata = stored.metadata() or {}
            expected = exported.metadata() or {}
            return all(metadata[key] == expected[key] for key in metadata.keys() & expected.keys())
    except _READ_ERRORS:
        return False


def _read_alphas(lora: Path) -> dict[str, float]:
    return dict(read_lora(lora).alphas)


def _can_keep(old: Path, new: Path, config: TrainConfig) -> bool:
    """Return True if `old` is an intact version of the config, tokenizer or stub file `new`."""
    try:
        stored = old.read_bytes().replace(b"\r\n", b"\n")
        exported = new.read_bytes().replace(b"\r\n", b"\n")
        if stored == exported:
            return True
        if new.suffix == ".py":
            is_truncated = exported.startswith(stored)
            return not is_truncated and b"import" in stored and bool(ast.parse(stored))
        content = json.loads(stored)
        expected = json.loads(exported)
        if not (isinstance(content, dict) and content.keys() & expected):
            return False
        if new.parent.name == "unet":
            return all(content[key] == expected.get(key) for key in content.keys() & config.model)
        return new.name != MODEL_INDEX or _can_keep_index(old, new, config)
    except _READ_ERRORS:
        return False


def _can_keep_index(old: Path, new: Path, config: TrainConfig) -> bool:
    """Return True if an index names all components and has the defaults that `config` sets."""
    stored = json.loads(old.read_bytes())
    exported = json.loads(new.read_bytes())
    get_base_model_folder(old.parent, stored)  # raises ModelError if the base model has moved
    required = {name for name, _, _ in iter_components(exported)}
    required |= exported.keys() & {"_class_name", BASE_KEY}
    defaults = stored.keys() & _SAMPLING_KEYS
    requested = [key for key in defaults if getattr(config, key, None) is not None]
    return required <= stored.keys() and all(stored[key] == exported.get(key) for key in requested)


def _warn_about_kept_values(old: Path, new: Path) -> None:
    """Warn if a kept file has values that a new export would not have, as for a removed key."""
    stored = json.loads(old.read_bytes())
    exported = json.loads(new.read_bytes())
    keys = (
        _SAMPLING_KEYS
        if new.name == MODEL_INDEX
        else [k for k in exported if not k.startswith("_")]
    )
    kept = [
        f"{key}={json.dumps(stored[key], ensure_ascii=False)}"
        for key in keys
        if stored.get(key) not in (None, exported.get(key))
    ]
    if kept:
        _log.warning(
            "%s keeps %s, which the config does not set. To export the default instead, move "
            "this file elsewhere and run the command again.",
            *(old, ", ".join(kept)),
        )
