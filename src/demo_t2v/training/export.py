"""Export a trained model to `final/`, without replacing another model or changing a finished one.

Output folders identify their model and LoRA by file hashes. Another version of this package or of a
library writes slightly different files for the same weights, which would count as another model.
"""

from __future__ import annotations

import ast
import json
from pathlib import Path
from typing import Final, Literal

import torch
from safetensors import SafetensorError, safe_open

from demo_t2v.core.atomic_io import move_path, sync_tree
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.core.messages import inform
from demo_t2v.core.path_checks import make_folder
from demo_t2v.core.run_exports import read_export_step, write_export_step
from demo_t2v.core.run_folder import (
    EXPORT_RECORD,
    LORA_WEIGHTS,
    MODEL_INDEX,
    RunFolder,
    choose_backup_folder,
    rename_output,
)
from demo_t2v.core.temporary_files import remove_replaced_files, temporary_path
from demo_t2v.loaders.adapted import get_base_model_folder
from demo_t2v.loaders.lora.files import read_lora
from demo_t2v.loaders.model_folder import BASE_KEY, iter_components
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.config_record import SAMPLING_KEYS, read_recorded_config
from demo_t2v.training.provenance import NEW_RUN_ADVICE
from demo_t2v.training.task import Task

_READ_ERRORS: Final = (OSError, SafetensorError, SyntaxError, UserError, ValueError)


def export_model(task: Task, config: TrainConfig, step: int, was_finished: bool) -> None:
    """Export the model that `step` steps have trained to `final/`.

    A model with other weights is moved to `final-previous-N` first. If `final/` already has these
    weights, only the files that are missing, corrupt or have other sampling defaults are written.

    Raises:
        ConfigError: If the run `was_finished` before this command, and only its LoRA scale differs.
    """
    final = RunFolder(config.log_dir).final
    with temporary_path(final) as partial:
        task.export(partial)
        files = [file for file in partial.rglob("*") if file.is_file()]
        if files != [partial / LORA_WEIGHTS]:  # a LoRA has its step in its metadata
            write_export_step(partial, step)
        sync_tree(partial)
        pairs = [(final / file.relative_to(partial), file) for file in files]
        weights = {old: _compare(old, new) for old, new in pairs if new.suffix == ".safetensors"}
        if was_finished and "scale" in weights.values():
            raise ConfigError(
                f"The LoRA in {final} was trained with another `lora.alpha`. Restore that value. "
                f"{NEW_RUN_ADVICE}"
            )
        is_lora = [*weights] == [final / LORA_WEIGHTS]
        holds_base = is_lora and (final / MODEL_INDEX).is_file()
        unmatched = not holds_base and {*final.glob("**/*.safetensors")} - weights.keys()
        if {"other", "scale"} & {*weights.values()} or (
            unmatched and "same" not in weights.values()
        ):
            backup = choose_backup_folder(final)
            moved = LORA_WEIGHTS if holds_base else ""
            rename_output(final / moved, backup / moved)
            inform(f"The previous model was moved to {backup}.")
        if not final.exists():
            move_path(partial, final)
            return
        for old, new in pairs:
            is_valid = weights[old] == "same" if old in weights else _can_keep(old, new, config)
            if not (is_valid and old.exists()):
                if was_finished:
                    inform(f"Writing {old}, which is missing, corrupt or out of date.")
                make_folder(old.parent)
                move_path(new, old)
        # An export of an earlier release stays as it is, unless its weights were just replaced.
        is_unchanged = was_finished and {*weights.values()} == {"same"}
        needs_record = not is_unchanged or (final / EXPORT_RECORD).exists()
        if needs_record and not is_lora and read_export_step(final) != step:
            move_path(partial / EXPORT_RECORD, final / EXPORT_RECORD)
    remove_replaced_files(final)


def _compare(old: Path, new: Path) -> Literal["same", "scale", "other", "unusable"]:
    """Compare two weight files one tensor at a time, and the metadata that affects the result."""
    try:
        with safe_open(old, "pt") as stored, safe_open(new, "pt") as exported:
            names = exported.keys()
            if stored.keys() != names:
                return "other"
            if not all(torch.equal(stored.get_tensor(n), exported.get_tensor(n)) for n in names):
                return "other"
            if new.name == LORA_WEIGHTS:  # the other peft settings depend on the version of peft
                return "same" if _read_alphas(old) == _read_alphas(new) else "scale"
            metadata = stored.metadata() or {}
            expected = exported.metadata() or {}
            shared = metadata.keys() & expected.keys()
            return "same" if all(metadata[key] == expected[key] for key in shared) else "other"
    except (FileNotFoundError, SafetensorError):
        return "unusable"
    except _READ_ERRORS:  # the file may be intact, so it must be kept
        return "other"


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
            keys = {
                *config.model,
                *read_recorded_config(RunFolder(config.log_dir)).get("model", ()),
            }
            return all(content[key] == expected.get(key) for key in content.keys() & keys)
        return new.name != MODEL_INDEX or _can_keep_index(old, new, config)
    except _READ_ERRORS:
        return False


def _can_keep_index(old: Path, new: Path, config: TrainConfig) -> bool:
    """Return True if an index names all components and has the config's sampling defaults.

    A default that neither this config nor the run's previous one sets stays as it was exported.
    """
    stored = json.loads(old.read_bytes())
    exported = json.loads(new.read_bytes())
    get_base_model_folder(old.parent, stored)  # raises ModelError if the base model has moved
    required = {name for name, _, _ in iter_components(exported)}
    required |= exported.keys() & {"_class_name", BASE_KEY}
    defaults = (stored.keys() | config.model_fields_set) & {*SAMPLING_KEYS}
    configs = dict(config), read_recorded_config(RunFolder(config.log_dir))
    requested = [key for key in defaults if any(item.get(key) is not None for item in configs)]
    is_current = all(stored.get(key) == exported.get(key) for key in requested)
    return required <= stored.keys() and is_current


def is_damaged(model: Path) -> bool:
    """Return True if a file is unreadable, or the weights of a component are missing."""
    try:
        configs = {file: json.loads(file.read_bytes()) for file in model.rglob("[!.]*.json")}
        weights = [*model.rglob("[!.]*.safetensors")]
        for file in weights:
            with safe_open(file, "pt"):
                pass
    except (OSError, SafetensorError, ValueError):
        return True
    folders = {file.parent for file in configs if file.name == "config.json"}
    components = iter_components(configs.get(model / MODEL_INDEX, {}))
    is_missing = any(not (model / name).is_dir() for name, _, _ in components)
    has_index = (model / MODEL_INDEX).exists() or not (model / "scheduler").exists()
    return is_missing or not (weights and has_index) or folders > {file.parent for file in weights}
