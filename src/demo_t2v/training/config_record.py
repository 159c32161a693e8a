"""Record a run's config and the settings and data of its steps, and find what has changed since.

The top of `settings.py` explains where the values come from, and what each file is for.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from itertools import chain, count
from pathlib import Path
from typing import Any, Final, TypeVar

import yaml

from demo_t2v.config.schema import flatten_keys
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.core.run_history import TrainedSettings, read_stored_history, write_history
from demo_t2v.loaders.model_folder import DEFAULT_KEYS
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.config.redaction import describe_redacted_datasets, redact
from demo_t2v.training.config.upgrades import upgrade_config
from demo_t2v.training.data.fingerprints import (
    fingerprint_dataset,
    fingerprint_path,
    keeps_frames_with_answer,
)
from demo_t2v.training.deepspeed_json import SCHEDULE_KEYS, read_deepspeed_config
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
    *("fused_kernels", "train_dataset.max_bad_share"),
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
SOURCE_FILE: Final = "source.json"
"""The file next to the configs that `--from-scratch` has written."""
SCRATCH_KEEP_LAST: Final = 2
"""The `keep_last` in these configs."""
SAMPLING_KEYS: Final = (*DEFAULT_KEYS, "guidance_interval")
"""The config keys that set the exported model's default call arguments."""
_HEADER_START: Final = "# Written by demo-t2v train. Pass this file to --config."
"""Part of the stored format: runs recognize their record by this text, so never reword it."""
_UNSET_IF_DEFAULT: Final = ("_weight", "tensorboard", "keep_last")
_IMPLICIT_KEYS: Final = {"num_workers", "world", "autoencoder", "clip"}
"""Keys whose defaults depend on the machine or on other keys, so setting them has an effect."""
_KEYS_OF_FINISHED_RUNS: Final = {
    *SAMPLING_KEYS,
    "model",
    "num_steps",
    "keep_last",
    "keep_every",
}

Config = TypeVar("Config", bound=TrainConfig)
_log = logging.getLogger(__name__)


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


def _name_datasets(config: TrainConfig) -> Iterator[tuple[str, object]]:
    found = getattr(config, "train_dataset", None)
    datasets = found if isinstance(found, tuple) else (found,)
    for number, dataset in enumerate(datasets):
        yield f"train_dataset.{number}" if len(datasets) > 1 else "train_dataset", dataset


def _fingerprint_datasets(config: TrainConfig) -> Iterator[tuple[str, list[str]]]:
    for key, dataset in _name_datasets(config):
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
    if key.endswith(".time_columns"):  # the dataset's hashes tell whether `none` drops ranges
        return {before, after} == {None, "none"}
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


class ConfigRecord:
    """Compares a command with the earlier steps of its run, and records it.

    Args:
        config: The config that the run trains with.
        requested: The config before its model names were resolved.
        checkpoint: The checkpoint that the run resumes from, if any.
        step: The number of completed steps.
    """

    def __init__(
        self, config: TrainConfig, requested: TrainConfig, checkpoint: Path | None, step: int
    ) -> None:
        self._config, self._requested, self._step = config, requested, step
        self._run = RunFolder(config.log_dir)
        origin = RunFolder.containing(checkpoint.resolve()) if checkpoint else None
        if checkpoint and self._run.has_checkpoint(checkpoint):
            origin = self._run
        try:
            history = read_history(origin) if origin else []
        except ConfigError:
            if step >= config.num_steps:
                raise
            _log.warning(
                "The history of %s is corrupt, so changes are not reported.", config.log_dir
            )
            history = []
        self._history = [entry for entry in history if entry.step < step]  # the rest is repeated

    @cached_property
    def _values(self) -> dict[str, Any]:
        return _dump_config(self._config, self._requested)

    @cached_property
    def _current(self) -> TrainedSettings:
        return collect_settings(self._config, self._values, self._step)

    def get_trained_value(self, key: str) -> Any:
        """Return a key's value during the latest completed step, or None if it is not recorded."""
        return self._history[-1].values.get(key) if self._history else None

    def list_changes(self, ignored: Collection[str] = ()) -> dict[str, str]:
        """Describe by key what differs from the settings and data of the latest completed step."""
        if not self._history:
            return {}
        added = find_added_defaults(self._config, self._history[-1])
        return list_changes(self._accept_answers(), self._current, {*ignored, *added})

    def _accept_answers(self) -> TrainedSettings:
        """Return the latest settings, with the `time_columns` that have changed no clip."""
        old, new = self._history[-1], self._current
        values, datasets = dict(old.values), dict(old.datasets)
        for key, dataset in _name_datasets(self._config):
            option = f"{key}.time_columns"
            is_answer = values.get(option) is None and new.values.get(option) is not None
            if not is_answer or key not in datasets or key not in new.datasets:
                continue
            before, after = datasets[key][0], new.datasets[key][0]
            if before != after and keeps_frames_with_answer(dataset, before):
                values[option], datasets[key] = new.values[option], [after, datasets[key][1]]
        return replace(old, values=values, datasets=datasets)

    def write(self) -> None:
        """Record the config, which is about to train. Raises OSError if that fails."""
        history = self._history
        if not history or history[-1] != self._current:
            history = [*history, self._current]
        write_history(self._run, history)
        implicit = _list_implicit_keys(self._current) - self._requested.model_fields_set
        _write_config(self._run, {k: v for k, v in self._values.items() if k not in implicit})

    def update(self) -> bool:
        """Record the keys that a finished run may change, and return True if any has changed."""
        recorded = read_recorded_config(self._run)
        keys = recorded.keys() & _KEYS_OF_FINISHED_RUNS
        changes = {key: self._values[key] for key in keys if self._values[key] != recorded[key]}
        if changes:
            _write_config(self._run, recorded | changes)
        return bool(changes)


def unset_written_defaults(config: Config, file: Path, overridden: Collection[str]) -> Config:
    """Return a copy of `config` in which the defaults that this package wrote do not look chosen.

    A key counts as chosen by the user if it is in pydantic's `model_fields_set`. That is wrong for
    the defaults in a config record, or in a config `file` of `--from-scratch`. In an edited record,
    only the default of `keep_last` is unset.

    Raises ConfigError if the overrides do not replace all redacted dataset arguments.
    """
    unset = set()
    if config.keep_last == SCRATCH_KEEP_LAST and file.with_name(SOURCE_FILE).is_file():
        unset.add("keep_last")
    if _is_record(file):
        is_unedited = _is_unedited(file)
        if is_unedited and (problem := describe_redacted_datasets(config)):
            raise ConfigError(f"{file}: {problem}")
        suffixes = _UNSET_IF_DEFAULT if is_unedited else ("keep_last",)
        for key, info in type(config).model_fields.items():
            if key.endswith(suffixes) and getattr(config, key) == info.default:
                unset.add(key)
    copy = config.model_copy()
    copy.model_fields_set.difference_update(unset - set(overridden))
    return copy


def _list_implicit_keys(settings: TrainedSettings) -> set[str]:
    """Return the keys whose defaults are not recorded, such as those that DeepSpeed replaces."""
    if f"{SCHEDULER_KEY}.type" in settings.values:
        return {*_IMPLICIT_KEYS, *SCHEDULE_KEYS}
    return _IMPLICIT_KEYS


def read_history(run: RunFolder) -> list[TrainedSettings]:
    """Return the settings that trained a run, oldest first, or [] if they are not recorded."""
    return read_stored_history(run, upgrade_config)


def find_record(run: RunFolder) -> Path | None:
    """Return the run's config record that nobody has edited, or None if there is none."""
    *_, file = _iter_record_paths(run)
    return file if file.exists() else None


def is_current_record(file: Path, run: RunFolder) -> bool:
    """Return True if `file` is the run's own config record, and nobody has edited it."""
    record = find_record(run)
    return record is not None and file.resolve() == record.resolve()


def read_recorded_config(run: RunFolder) -> dict[str, Any]:
    """Return the values in a run's config record, or {} if there is none."""
    file = find_record(run)
    return dict(upgrade_config(yaml.safe_load(file.read_text("utf-8")))) if file else {}


def _iter_record_paths(run: RunFolder) -> Iterator[Path]:
    """Yield the records that someone else has written to, and then the path of the current one."""
    numbered = (run.effective_config.with_suffix(f".{number}.yaml") for number in count(2))
    for file in chain([run.effective_config], numbered):
        yield file
        if not file.exists() or _is_unedited(file):
            return


def _dump_config(config: TrainConfig, requested: TrainConfig) -> dict[str, Any]:
    """Return all values without credentials, and with model names instead of cache folders."""
    values = config.model_dump(mode="json", by_alias=True)
    values |= requested.model_dump(mode="json", include={*MODEL_KEYS, "preview_prompts"})
    return {key: redact(value) for key, value in values.items()}


def _write_config(run: RunFolder, values: dict[str, Any]) -> None:
    """Write the YAML file, under a numbered name if someone else has written to its usual name."""
    *edited, file = _iter_record_paths(run)
    if edited and not file.exists():
        notice = "%s was edited or is corrupt. Recording the config in %s instead."
        _log.warning(notice, edited[-1], file)
    body = yaml.safe_dump(values, sort_keys=False, allow_unicode=True)
    with atomic_write(file) as partial:
        partial.write_text(f"{_build_header(body)}\n{body}", encoding="utf-8")


def _is_record(file: Path) -> bool:
    content = file.read_bytes().replace(b"\0", b"")  # an editor may have saved it as UTF-16
    return _HEADER_START.encode() in content


def _is_unedited(file: Path) -> bool:
    header, _, body = file.read_text("utf-8", "replace").partition("\n")
    return header == _build_header(body)


def _build_header(body: str) -> str:
    checksum = compute_short_hash(body)
    return f"{_HEADER_START} Checksum: {checksum}"
