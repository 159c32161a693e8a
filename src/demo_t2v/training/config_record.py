"""Record a run's latest config, and the settings and data that trained each of its steps."""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import cached_property
from itertools import chain, count
from pathlib import Path
from typing import Any, Final

import yaml
from pydantic import TypeAdapter

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.config.redaction import describe_redacted_datasets, redact
from demo_t2v.training.config.upgrades import upgrade_config
from demo_t2v.training.config_changes import (
    SCHEDULER_KEY,
    TrainedSettings,
    collect_settings,
    find_added_defaults,
    list_changes,
)
from demo_t2v.training.provenance import MODEL_KEYS
from demo_t2v.weights.model_folder import DEFAULT_KEYS

SOURCE_FILE: Final = "source.json"
"""The file next to the configs that `--from-scratch` has written."""
SCRATCH_KEEP_LAST: Final = 2
"""The `keep_last` in these configs."""
SAMPLING_KEYS: Final = (*DEFAULT_KEYS, "guidance_interval")
"""The config keys that set the exported model's default call arguments."""
_HEADER_START: Final = "# Written by demo-t2v train. Pass this file to --config."
_UNSET_IF_DEFAULT: Final = ("_weight", "tensorboard", "keep_last")
_HISTORY: Final = TypeAdapter(list[TrainedSettings])
_IMPLICIT_KEYS: Final = {"num_workers", "world", "autoencoder", "clip"}
"""Keys whose defaults depend on the machine or on other keys, so setting them has an effect."""
_KEYS_OF_FINISHED_RUNS: Final = {
    *SAMPLING_KEYS,
    "model",
    "num_steps",
    "keep_last",
    "keep_every",
}
_log = logging.getLogger(__name__)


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
        return list_changes(self._history[-1], self._current, {*ignored, *added})

    def write(self) -> None:
        """Record the config, which is about to train. Raises OSError if that fails."""
        history = self._history
        if not history or history[-1] != self._current:
            history = [*history, self._current]
        with atomic_write(self._run.history) as partial:
            partial.write_text(
                json.dumps(_HISTORY.dump_python(history), indent=2), encoding="utf-8"
            )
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


def prepare_recorded_config(config: TrainConfig, file: Path, overridden: Collection[str]) -> None:
    """If this package wrote the config `file`, unset the defaults that must not look chosen.

    In an edited record, only the default of `keep_last` is unset.

    Raises ConfigError if the overrides do not replace all redacted dataset arguments.
    """
    is_scratch_default = config.keep_last == SCRATCH_KEEP_LAST and "keep_last" not in overridden
    if is_scratch_default and file.with_name(SOURCE_FILE).is_file():
        config.model_fields_set.discard("keep_last")
    if not _is_record(file):
        return
    is_unedited = _is_unedited(file)
    if is_unedited and (problem := describe_redacted_datasets(config)):
        raise ConfigError(f"{file}: {problem}")
    suffixes = _UNSET_IF_DEFAULT if is_unedited else ("keep_last",)
    for key, field in type(config).model_fields.items():
        is_default = getattr(config, key) == field.default
        if key.endswith(suffixes) and is_default and key not in overridden:
            config.model_fields_set.discard(key)


def _list_implicit_keys(settings: TrainedSettings) -> set[str]:
    """Return the keys whose defaults are not recorded, such as those that DeepSpeed replaces."""
    if f"{SCHEDULER_KEY}.type" in settings.values:
        return {*_IMPLICIT_KEYS, "lr_schedule", "warmup_steps", "lr_floor"}
    return _IMPLICIT_KEYS


def read_history(run: RunFolder) -> list[TrainedSettings]:
    """Return the settings that trained a run, oldest first, or [] if they are not recorded."""
    try:
        history = _HISTORY.validate_python(json.loads(run.history.read_bytes()))
        return [replace(entry, values=upgrade_config(entry.values)) for entry in history]
    except (FileNotFoundError, NotADirectoryError):
        return []
    except ValueError:
        raise ConfigError(
            f"{run.history} is corrupt, so the run's settings cannot be checked. Restore the file, "
            "or move it away to resume without this check."
        ) from None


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
