"""Recover the settings and data of runs from before 0.29, which had no `settings.json`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from demo_t2v.config.loader import MergedConfig
from demo_t2v.core.checkpoint_state import CheckpointState
from demo_t2v.core.errors import ConfigError, NewerFormatError
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.data.file_types import TABLE_EXTENSIONS
from demo_t2v.data.folder import get_media_type, list_dataset_files, list_files
from demo_t2v.data.pairing.sidecars import TEXT_EXTENSIONS
from demo_t2v.training.config import FolderDatasetConfig, TrainConfig
from demo_t2v.training.config.redaction import REDACTED
from demo_t2v.training.config_record import (
    COMMAND_KEYS,
    find_record,
    read_history,
    read_recorded_config,
)
from demo_t2v.training.data.fingerprints import fingerprint_path

_CAPTION_EXTENSIONS: Final = {*TABLE_EXTENSIONS, *TEXT_EXTENSIONS}
_FORMER_DEFAULTS: Final = {"warmup_steps": 100, "weight_decay": 0.01}
_DEEPSPEED_KEYS: Final = (
    *("batch_size", "gradient_accumulation", "mixed_precision", "grad_clip"),
    *("optimizer", "optimizer_args", "lr", "betas", "eps", "weight_decay"),
)
"""The keys for which a config record has the values of the DeepSpeed JSON."""
_BUDGET_KEYS: Final = (
    *("num_steps", "warmup_steps", "decay_steps", "crop_steps"),
    *("log_interval", "save_ckp_interval", "preview_prompts"),
)
"""The keys for which the config record of a stage may have the values of a time budget."""


def upgrade_settings(
    run: RunFolder, file: Path, given: MergedConfig, is_stage: bool
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the overrides and the defaults of a run without `settings.json`.

    Since 0.10, a run records its latest config. A value that differs from the config `file` was an
    override, unless the file was modified later to a value that the run has never trained with.
    Since 0.24, checkpoints also record the `keep_last` and `keep_every` that protect them.

    Args:
        run: The run, whose files are not changed.
        file: The command's config file.
        given: That file with the command's overrides.
        is_stage: Whether the run is a stage of a recipe.
    """
    overrides: dict[str, Any] = {}
    defaults: dict[str, Any] = dict(_FORMER_DEFAULTS)
    try:
        config = replace(given, notes=()).validate()
    except ConfigError:  # reported by the caller
        return overrides, defaults
    current = config.model_dump(mode="json", by_alias=True)
    if record := find_record(run):
        recorded = read_recorded_config(run)
        skipped = set(COMMAND_KEYS)
        if is_stage and _has_plan(run):
            skipped.update(_BUDGET_KEYS)
        if recorded.get("deepspeed_config"):
            skipped.update(_DEEPSPEED_KEYS)
        if (current["mixed_precision"], recorded.get("mixed_precision")) == ("fp16", "no"):
            skipped.add("mixed_precision")  # a CPU trains in float32
        # An unset `resolution` was recorded with the size of the base model.
        if "resolution" not in config.model_fields_set and "resolution" in recorded:
            defaults["resolution"] = recorded["resolution"]
            skipped.add("resolution")
        unset = defaults.keys() - config.model_fields_set
        skipped.update(key for key in unset if recorded.get(key) == defaults[key])
        is_edited = file.stat().st_mtime > record.stat().st_mtime
        earlier = []
        with suppress(ConfigError):  # `ConfigRecord` reports a corrupt history
            earlier = [entry.values for entry in read_history(run)[:-1]]
        for key, value, configured in _iter_differences(recorded, current):
            was_trained = any(key in values and values[key] == configured for values in earlier)
            if key not in skipped and REDACTED not in str(value) and (was_trained or not is_edited):
                overrides[key] = value
    for checkpoint in run.list_checkpoints():
        if rules := _read_keep_rules(checkpoint):
            unset = rules.keys() - config.model_fields_set
            overrides |= {key: rules[key] for key in unset if rules[key] > (current[key] or 0)}
            break
    return overrides, defaults


def list_unchanged_folders(config: TrainConfig) -> list[str]:
    """List the dataset keys whose recorded fingerprint may differ only by files that are no data.

    Before 0.29, a fingerprint covered every file of a folder, such as the run itself if the command
    was typed in the folder of clips, or notes that were added later.
    """
    run = RunFolder(config.log_dir)
    dataset, history = getattr(config, "train_dataset", None), read_history(run)
    if not history or history[-1].datasets or not isinstance(dataset, FolderDatasetConfig):
        return []
    key, folder = "train_dataset.folder", dataset.folder.resolve()
    with suppress(OSError):
        files, everything = list_dataset_files(folder), list_files(folder)
        data = {f for f in files if get_media_type(f) or f.suffix.lower() in _CAPTION_EXTENSIONS}
        fingerprint = fingerprint_path(folder, {*everything} - data)
        if fingerprint and fingerprint == history[-1].fingerprints.get(key):
            return [key]
        is_in_place = history[-1].values.get(key) == dataset.folder.as_posix()
        recorded = run.history.stat().st_mtime
        if is_in_place and files != everything and all(f.stat().st_mtime <= recorded for f in data):
            return [key]
    return []


def _read_keep_rules(checkpoint: Path) -> Mapping[str, int]:
    """Return {} for a corrupt checkpoint. A read error is raised, because it may hide a rule."""
    try:
        return CheckpointState.read(checkpoint).kept_by
    except NewerFormatError:
        raise
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return {}


def _has_plan(run: RunFolder) -> bool:
    return run.path.with_name("plan.json").is_file()


def _iter_differences(
    recorded: Mapping[str, Any], current: Mapping[str, Any], prefix: str = ""
) -> Iterator[tuple[str, Any, Any]]:
    """Yield the dotted key, the recorded value and the current value wherever the two differ."""
    for name, value in recorded.items():
        configured = current.get(name)
        is_section = isinstance(value, dict) and isinstance(configured, dict)
        if is_section and value.get("type") == current[name].get("type"):
            yield from _iter_differences(value, current[name], f"{prefix}{name}.")
        elif value != configured:
            yield prefix + name, value, configured
