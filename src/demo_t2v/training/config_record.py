"""Record a run's effective config, and warn if the run resumes with other settings."""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, Final

import yaml
from pydantic import TypeAdapter
from pydantic_core import PydanticSerializationError

from demo_t2v.config.field_types import resolve_scalars
from demo_t2v.config.loader import read_yaml
from demo_t2v.config.schema import normalize_key
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.messages import warn_once
from demo_t2v.training.checkpointing import Resume
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.config.redaction import describe_redacted_datasets, redact
from demo_t2v.training.config.upgrades import upgrade_config
from demo_t2v.training.config_changes import (
    SCHEDULER_KEY,
    RunSettings,
    collect_settings,
    find_added_defaults,
    list_changes,
)
from demo_t2v.training.provenance import MODEL_KEYS

CONFIG_FILE: Final = "effective_config.yaml"
_HEADER_START: Final = "# Written by demo-t2v train. Pass this file to --config."
_KEEP_KEYS: Final = ("keep_last", "keep_every")
_UNSET_IF_DEFAULT: Final = ("_weight", "tensorboard", *_KEEP_KEYS)
HISTORY_FILE: Final = "config_history.json"
_HISTORY: Final = TypeAdapter(list[RunSettings])
_IMPLICIT_KEYS: Final = {"num_workers", "world", "autoencoder", "clip"}
"""Keys whose defaults depend on the machine or on other keys, so setting them has an effect."""
_log = logging.getLogger(__name__)


def record_config(
    config: TrainConfig,
    requested: TrainConfig,
    resume: Resume,
    step: int,
    planned_keys: Collection[str] = (),
) -> None:
    """Warn about changed settings and update the record. A failure only logs a warning.

    Args:
        config: The config that the run trains with.
        requested: The config before its model names were resolved.
        resume: A checkpoint folder, "auto" or "none", as in `train`.
        step: The number of completed steps.
        planned_keys: Keys that a time budget sets, which may change without a warning.
    """
    origin = config.log_dir if resume in ("auto", "none") else Path(resume).resolve().parent.parent
    history = _read_history(origin / HISTORY_FILE) if step else []
    history = [entry for entry in history if entry.step < step]  # later steps are repeated
    try:
        values = _dump_config(config, requested)
        current = collect_settings(config, values, step)
        added = find_added_defaults(config, history[-1]) if history else set()
        if history and (changes := list_changes(history[-1], current, {*planned_keys, *added})):
            _log.warning(
                "%s: These settings have changed since step %d was trained: %s. Continuing with "
                "the new values. The earlier values are kept in %s.",
                *(config.log_dir, step, ", ".join(changes), HISTORY_FILE),
            )
        if step >= config.num_steps:  # nothing will be trained with this config
            return
        if not history or history[-1] != current:
            history.append(current)
        with atomic_write(config.log_dir / HISTORY_FILE) as partial:
            partial.write_bytes(_HISTORY.dump_json(history, indent=2))
        implicit = _list_implicit_keys(current) - requested.model_fields_set
        _write_config(config.log_dir, {key: values[key] for key in values if key not in implicit})
    except (OSError, PydanticSerializationError, UnicodeError, UserError) as error:
        _log.warning("Training continues without recording its config: %s", error)


def prepare_recorded_config(config: TrainConfig, file: Path, overrides: Sequence[str]) -> None:
    """If `config` was loaded from a record, unset defaults that must not look chosen.

    In an edited record, only the defaults that would delete protected checkpoints are unset.

    Raises ConfigError if the overrides do not replace all redacted dataset arguments.
    """
    if not (file.is_file() and _is_record(file)):  # a pipe cannot be read twice
        return
    is_unedited = _is_unedited(file)
    if is_unedited and (problem := describe_redacted_datasets(config)):
        raise ConfigError(f"{file}: {problem}")
    overridden = {normalize_key(item.partition("=")[0].strip()) for item in overrides}
    suffixes = _UNSET_IF_DEFAULT if is_unedited else _KEEP_KEYS
    for key, field in type(config).model_fields.items():
        is_default = getattr(config, key) == field.default
        if key.endswith(suffixes) and is_default and key not in overridden:
            config.model_fields_set.discard(key)


def warn_about_keep_every(config: TrainConfig, file: Path) -> None:
    """Warn if `config` keeps checkpoints that the `keep_every` in its `file` would delete."""
    if not (config.keep_every and file.is_file()):  # a pipe cannot be read twice
        return
    values = {normalize_key(key): value for key, value in read_yaml(file).items()}
    own = resolve_scalars(values.get("keep_every", config.keep_every))
    with suppress(TypeError, ValueError, OverflowError):
        own = int(float(own))  # YAML reads 5e3 as text
    is_rewritten = _is_unedited(file) and file.resolve().parent == config.log_dir.resolve()
    is_lost = isinstance(own, int) and own > 0 and config.keep_every % own > 0
    if (is_lost and not is_rewritten) or (own is None and not _is_record(file)):
        warn_once(
            f"`keep_every={config.keep_every}` applies only to this command. Set it in {file} "
            "too. Otherwise, the next command without this override deletes the extra checkpoints."
        )


def _list_implicit_keys(settings: RunSettings) -> set[str]:
    """Return the keys whose defaults are not recorded, such as those that DeepSpeed replaces."""
    if f"{SCHEDULER_KEY}.type" in settings.values:
        return {*_IMPLICIT_KEYS, "lr_schedule", "warmup_steps", "lr_floor"}
    return _IMPLICIT_KEYS


def _read_history(file: Path) -> list[RunSettings]:
    try:
        history = _HISTORY.validate_json(file.read_bytes())
        return [replace(entry, values=upgrade_config(entry.values)) for entry in history]
    except FileNotFoundError:
        return []
    except (OSError, ValueError):
        _log.warning("%s is corrupt, so the run resumes without a check of its settings.", file)
        return []


def _dump_config(config: TrainConfig, requested: TrainConfig) -> dict[str, Any]:
    """Return all values without credentials, and with model names instead of cache folders."""
    values = config.model_dump(mode="json", by_alias=True)
    values |= requested.model_dump(mode="json", include=set(MODEL_KEYS))
    return {key: redact(value) for key, value in values.items()}


def _write_config(folder: Path, values: dict[str, Any]) -> None:
    """Write the YAML file, under a numbered name if someone else has written to its usual name."""
    usual = folder / CONFIG_FILE
    file = usual
    numbers = count(2)
    kept = None
    while file.exists() and not _is_unedited(file):
        kept = file
        file = usual.with_suffix(f".{next(numbers)}.yaml")
    if kept and not file.exists():
        _log.warning("%s was edited or is corrupt. Recording the config in %s instead.", kept, file)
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
