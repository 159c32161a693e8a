"""Find the changes between two training configs that affect the weights."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from demo_t2v.config.schema import flatten_keys
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.data.fingerprints import fingerprint_dataset, fingerprint_path
from demo_t2v.training.deepspeed_json import read_deepspeed_config
from demo_t2v.training.provenance import MODEL_KEYS

COMMAND_KEYS: Final = {
    *("log_dir", "threads", "parallel_threads", "num_workers", "train_dataset.threads"),
    *("fsdp", "deepspeed_config"),
}
"""Keys that each command chooses for itself, and that a run therefore does not remember."""
_NEUTRAL_KEYS: Final = {
    *COMMAND_KEYS,
    *("log_interval", "tensorboard", "wandb", "preview_prompts", "preview_interval"),
    *("save_ckp_interval", "keep_last", "keep_every", "max_bad_steps", "stall_timeout"),
    *("encode_in_step", "encode_text", "gradient_accumulation", "gradient_checkpointing"),
    "train_dataset.max_bad_share",
    *("guidance_scale", "guidance_interval"),
    *("lora.pretrained", *MODEL_KEYS),  # `check_sources` compares their weights
}
"""Keys that determine where and how a run is computed, but not what it learns."""
_DATA_KEY: Final = re.compile(
    r"raft_weights|train_dataset(\.\d+)?\.(folder|captions|csv_path|video_dir|args\..*)"
)
_LOCATION_KEYS: Final = (
    "folder",
    "caption",
    "captions",
    "csv_path",
    "video_dir",
    "path_column",
    "caption_column",
)
"""The dataset keys that say where the clips and captions are."""
SCHEDULER_KEY: Final = "deepspeed_config.scheduler"


@dataclass(frozen=True)
class TrainedSettings:
    """The settings that a run used after `step` completed steps."""

    step: int = field(compare=False)
    values: dict[str, Any]
    """The values that affect the weights, by dotted key."""
    fingerprints: dict[str, str]
    """A fingerprint of the files at each data path. Empty if unknown."""
    datasets: dict[str, list[str]] = field(default_factory=dict)
    """Hashes of each dataset's captions and videos, by dotted key. They take precedence over
    `fingerprints`, which also change with files that training does not read."""


def collect_settings(config: TrainConfig, dumped: Mapping[str, Any], step: int) -> TrainedSettings:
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
                fingerprints[key] = fingerprint_path(Path(value).resolve(), skipped)
    return TrainedSettings(step, values, fingerprints, dict(_fingerprint_datasets(config)))


def _fingerprint_datasets(config: TrainConfig) -> Iterator[tuple[str, list[str]]]:
    found = getattr(config, "train_dataset", None)
    datasets = found if isinstance(found, tuple) else (found,)
    for number, dataset in enumerate(datasets):
        key = f"train_dataset.{number}" if len(datasets) > 1 else "train_dataset"
        if hashes := fingerprint_dataset(dataset):
            yield key, hashes


def _flatten_config(dumped: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values by dotted key. Datasets are numbered only if there are several."""
    tree = dict(dumped)
    if isinstance(datasets := tree.get("train_dataset"), list):
        tree["train_dataset"] = dict(enumerate(datasets)) if len(datasets) > 1 else datasets[0]
    return flatten_keys(tree)


def find_added_defaults(config: TrainConfig, old: TrainedSettings) -> set[str]:
    """Return the keys that were added to the code after `old`, and still have their defaults."""
    values = _flatten_config(config.model_dump(mode="json", by_alias=True))
    custom = _flatten_config(config.model_dump(mode="json", by_alias=True, exclude_defaults=True))
    # The keys of a newly enabled section or of another dataset type are real changes.
    sections = {key.rpartition(".")[0] for key in old.values}
    kept = {s for s in sections if old.values.get(f"{s}.type") == values.get(f"{s}.type")}
    added = values.keys() - custom.keys() - old.values.keys()
    return {key for key in added if key.rpartition(".")[0] in kept}


def list_changes(
    old: TrainedSettings, new: TrainedSettings, ignored: Collection[str] = ()
) -> dict[str, str]:
    """Describe each change by its key, as `key old -> new` or as a change of the data."""
    changes = {}
    compared = old.datasets.keys() & new.datasets.keys()
    for key in sorted(compared):
        parts = zip(
            ("clips or captions", "clips"), old.datasets[key], new.datasets[key], strict=True
        )
        if changed := [
            name for name, before, after in parts if before and after and before != after
        ]:
            folder = new.values.get(f"{key}.folder") or new.values[f"{key}.video_dir"]
            changes[key] = f"{changed[0]} in {folder}"
    for key in old.values | new.values:
        dataset, _, name = key.rpartition(".")
        before, after = old.values.get(key), new.values.get(key)
        is_located = dataset in compared and name in _LOCATION_KEYS
        if key not in ignored and not is_located and not _is_equivalent(key, old, new):
            values = (json.dumps(value, ensure_ascii=False) for value in (before, after))
            changes[key] = (
                f"files in {after}" if before == after else f"{key} {' -> '.join(values)}"
            )
    return changes


def _is_equivalent(key: str, old: TrainedSettings, new: TrainedSettings) -> bool:
    before, after = old.values.get(key), new.values.get(key)
    fingerprints = old.fingerprints.get(key), new.fingerprints.get(key)
    if all(fingerprints):
        return fingerprints[0] == fingerprints[1]
    if before == after:
        return True
    if key == "num_steps":
        return isinstance(before, int) and new.values[key] > before
    if key == "latents":  # any cache fixes the clips of the first epoch
        return None not in (before, after)
    if None in fingerprints:
        return False
    try:
        return Path(str(before)).samefile(str(after))
    except OSError:  # a large folder counts as moved if its former path is gone
        return fingerprints[0] == fingerprints[1]
