"""Find the changes between two training configs that affect the weights."""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any, Final

from demo_t2v.config.schema import flatten_keys
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.deepspeed_json import read_deepspeed_config
from demo_t2v.training.provenance import MODEL_KEYS

_NEUTRAL_KEYS: Final = {
    *("log_dir", "log_interval", "tensorboard", "wandb", "preview_prompts", "preview_interval"),
    *("save_ckp_interval", "keep_last", "keep_every", "max_bad_steps", "stall_timeout"),
    *("threads", "parallel_threads", "num_workers", "encode_in_step", "encode_text"),
    *("gradient_accumulation", "gradient_checkpointing", "fsdp", "deepspeed_config"),
    *("train_dataset.threads", "train_dataset.max_bad_share"),
    *("guidance_scale", "guidance_interval"),
    *("lora.pretrained", *MODEL_KEYS),  # `check_sources` compares their weights
}
"""Keys that determine where and how a run is computed, but not what it learns."""
_DATA_KEY: Final = re.compile(
    r"raft_weights|train_dataset(\.\d+)?\.(folder|captions|csv_path|video_dir|args\..*)"
)
SCHEDULER_KEY: Final = "deepspeed_config.scheduler"
_MAX_LISTED_FILES: Final = 5000
_READ_FILES: Final = 16
_READ_BYTES: Final = 1 << 20


@dataclass(frozen=True)
class RunSettings:
    """The settings that a run used after `step` completed steps."""

    step: int = field(compare=False)
    values: dict[str, Any]
    """The values that affect the weights, by dotted key."""
    fingerprints: dict[str, str]
    """A fingerprint of each data path, by which moved data is recognized. Empty if unknown."""


def collect_settings(config: TrainConfig, dumped: Mapping[str, Any], step: int) -> RunSettings:
    """Select the settings that affect the weights from `dumped`, the JSON form of `config`."""
    tree = dict(dumped)
    if not tree.get("distillation"):
        tree.pop("num_inference_steps", None)
    if config.deepspeed_config is not None:  # its other settings are already part of the config
        tree[SCHEDULER_KEY] = read_deepspeed_config(config.deepspeed_config).get("scheduler")
    values = {
        key: value
        for key, value in _flatten_config(tree).items()
        if re.sub(r"\.\d+\.", ".", key) not in _NEUTRAL_KEYS
    }
    outputs = (config.log_dir, config.tensorboard, getattr(config, "latents", None))
    skipped = {folder.resolve() for folder in outputs if folder}
    fingerprints = {}
    for key, value in values.items():
        if value and isinstance(value, str) and _DATA_KEY.fullmatch(key):
            with suppress(OSError, ValueError):  # an argument does not have to be a path
                fingerprints[key] = _fingerprint_data(Path(value).resolve(), skipped)
    return RunSettings(step, values, fingerprints)


def _flatten_config(dumped: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values by dotted key. Datasets are numbered only if there are several."""
    tree = dict(dumped)
    if isinstance(datasets := tree.get("train_dataset"), list):
        tree["train_dataset"] = dict(enumerate(datasets)) if len(datasets) > 1 else datasets[0]
    return flatten_keys(tree)


def find_added_defaults(config: TrainConfig, old: RunSettings) -> set[str]:
    """Return the keys that were added to the code after `old`, and still have their defaults."""
    values = _flatten_config(config.model_dump(mode="json", by_alias=True))
    custom = _flatten_config(config.model_dump(mode="json", by_alias=True, exclude_defaults=True))
    # The keys of a newly enabled section or of another dataset type are real changes.
    sections = {key.rpartition(".")[0] for key in old.values}
    kept = {s for s in sections if old.values.get(f"{s}.type") == values.get(f"{s}.type")}
    added = values.keys() - custom.keys() - old.values.keys()
    return {key for key in added if key.rpartition(".")[0] in kept}


def list_changes(old: RunSettings, new: RunSettings, ignored: Collection[str] = ()) -> list[str]:
    """Describe each changed setting as `key old -> new`."""
    changes = []
    for key in old.values | new.values:
        if key not in ignored and not _is_equivalent(key, old, new):
            values = (json.dumps(item.values.get(key), ensure_ascii=False) for item in (old, new))
            changes.append(f"{key} {' -> '.join(values)}")
    return changes


def _is_equivalent(key: str, old: RunSettings, new: RunSettings) -> bool:
    before = old.values.get(key)
    after = new.values.get(key)
    if before == after:
        return True
    if key == "num_steps":
        return isinstance(before, int) and new.values[key] > before
    if key == "latents":  # any cache fixes the clips of the first epoch
        return None not in (before, after)
    if key not in old.fingerprints or key not in new.fingerprints:
        return False
    is_alike = old.fingerprints[key] == new.fingerprints[key]
    if is_alike and new.fingerprints[key]:
        return True
    try:
        return Path(str(before)).samefile(str(after))
    except OSError:  # a large folder counts as moved if its former path is gone
        return is_alike


def _fingerprint_data(path: Path, skipped: Collection[Path]) -> str:
    """Hash the names and sizes of all files and the start of a few. Return "" if unknown."""
    files = [path] if path.is_file() else [*islice(_iter_files(path, skipped), _MAX_LISTED_FILES)]
    if len(files) in (0, _MAX_LISTED_FILES):  # linked folders are not listed
        return ""
    digest = hashlib.sha256()
    names = sorted(file.relative_to(path).as_posix() for file in files)
    for number, name in enumerate(names):
        file = path / name
        digest.update(json.dumps([name, file.stat().st_size]).encode())
        if number < _READ_FILES:
            with file.open("rb") as content:
                digest.update(content.read(_READ_BYTES))
    return digest.hexdigest()[:16]


def _iter_files(folder: Path, skipped: Collection[Path]) -> Iterator[Path]:
    """Yield the visible files lazily, because a folder may hold millions of videos."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.name.startswith(".") or Path(entry) in skipped:
                continue
            if entry.is_dir(follow_symlinks=False):
                yield from _iter_files(Path(entry), skipped)
            elif entry.is_file():
                yield Path(entry)
