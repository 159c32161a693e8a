"""Remember a run's overrides and defaults, and apply them to the commands that continue it.

An override stays until a later override, or an edit of its key in the config file, replaces it. To
notice such an edit, the run stores a hash of the file's value next to the override. Defaults and
values of `auto` stay as they were when the run started. Starting over forgets all of them.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, TypeVar

import yaml
from pydantic import BaseModel, TypeAdapter, ValidationError

from demo_t2v.config.field_types import ExpandedPath, resolve_scalars
from demo_t2v.config.loader import MergedConfig, merge_config, read_yaml
from demo_t2v.config.official import STEP_COUNT_KEYS, is_official_config
from demo_t2v.config.schema import canonicalize_keys, expand_dotted_keys
from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.errors import ConfigError, NewerFormatError, UserError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.launch import SlurmJob
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.core.shell import join_command
from demo_t2v.training.checkpointing import Resume
from demo_t2v.training.config import AnyTrainConfig
from demo_t2v.training.config.derived import AUTO, STEP_FORMULAS
from demo_t2v.training.config.redaction import redact
from demo_t2v.training.config.upgrades import list_derived_keys, upgrade_config_file
from demo_t2v.training.config_record import (
    COMMAND_KEYS,
    is_current_record,
    prepare_recorded_config,
    read_recorded_config,
)
from demo_t2v.training.provenance import MODEL_KEYS
from demo_t2v.training.upgrades import upgrade_settings

FORMAT: Final = 1
_RUN: Final = "${log_dir}"
"""Stands for the run folder in a stored path, so that the run can be copied or renamed."""
_MISSING: Final = "<missing>"
Config = TypeVar("Config", bound=BaseModel)


@dataclass(frozen=True)
class Override:
    """A remembered override."""

    value: Any
    config_hash: str
    """The hash of the config file's value when the override was given, or "" if unknown."""
    written_as: str = ""
    """The official format's key that was translated into this override, if any."""


@dataclass(frozen=True)
class RunSettings:
    """The contents of a run's `settings.json`."""

    overrides: dict[str, Override] = field(default_factory=dict)
    """The overrides by dotted key, oldest first."""
    defaults: dict[str, Any] = field(default_factory=dict)
    """The default that each unset key had when the run first used it."""
    minutes: float | None = None
    """The time budget of the recipe that this run is a stage of."""
    config_minutes: float | None = None
    """The budget in the recipe file at that time. An edit of that value replaces `minutes`."""
    derived: dict[str, int] = field(default_factory=dict)
    """The values of the keys that followed `num_steps` when the run started."""
    derived_numbers: dict[str, Any] = field(default_factory=dict)
    """The config file's numbers that counted as `auto`. They do until the user edits them."""
    job: SlurmJob | None = None
    """The Slurm job that started or rewound the run."""
    format: int = FORMAT

    @classmethod
    def read(cls, run: RunFolder) -> RunSettings | None:
        """Read a run's settings, or return None if it has none. Raises UserError if unusable."""
        try:
            stored = json.loads(run.settings.read_bytes())
            if stored["format"] > FORMAT:
                raise NewerFormatError(run.settings, stored["format"], FORMAT)
            return _SCHEMA.validate_python(stored)
        except (FileNotFoundError, NotADirectoryError):
            return None
        except NewerFormatError:
            raise
        except (LookupError, TypeError, ValueError):
            raise ConfigError(
                f"{run.settings} is corrupt. Move it away to recover the run's overrides from "
                f"{run.effective_config}."
            ) from None

    def write(self, run: RunFolder) -> None:
        """Store the settings in a run folder, unless they are already there."""
        with suppress(UserError):  # starting over replaces an unusable file
            if RunSettings.read(run) == self:
                return
        with atomic_write(run.settings) as partial:
            partial.write_bytes(json.dumps(_SCHEMA.dump_python(self), indent=2).encode())


_SCHEMA: Final = TypeAdapter(RunSettings)


@dataclass(frozen=True)
class RunRequest:
    """What a command asks of a run, together with what the run remembers."""

    config: AnyTrainConfig
    settings: RunSettings = field(default_factory=RunSettings)
    """What the run remembers after this command."""
    earlier_overrides: Sequence[str] = ()
    """The `KEY=VALUE` overrides from earlier commands that still apply."""
    remembered: Mapping[str, str] = field(default_factory=dict)
    """Those of `earlier_overrides` that differ from the config file, by key."""
    is_official: bool = False
    step_unit: int = 1
    """The value of a `num_steps` override that stands for one optimizer step."""
    config_steps: int = 0
    """The config file's `num_steps` if a remembered override replaces it, and otherwise 0."""
    typed_keys: Collection[str] = ()
    """The dotted keys that this command sets."""
    resume: Resume = "auto"
    """Where to start from. A requeued Slurm job continues, whatever its command says."""

    @classmethod
    def from_config(cls, config: AnyTrainConfig) -> RunRequest:
        """Request exactly this config, whatever the run remembers."""
        settings = RunSettings()
        _apply_defaults(config, settings.defaults)
        return cls(config, settings)


def load_run(
    file: Path,
    overrides: Sequence[str] = (),
    resume: Resume = "auto",
    stage_overrides: Sequence[str] | None = None,
) -> RunRequest:
    """Load a training config, with the settings of the run that it continues.

    Args:
        file: The config file.
        overrides: The `KEY=VALUE` overrides of this command.
        resume: A checkpoint folder, "auto" or "none". A run that starts over remembers nothing.
        stage_overrides: For a stage of a recipe, the overrides that count as part of `file`. A
            stage remembers its settings even before its first checkpoint.

    Raises:
        UserError: If the config or the run's settings are invalid.
    """
    content = upgrade_config_file(file, read_yaml(file), map(_get_key, overrides))
    source = _ConfigSource(file, content, stage_overrides or ())
    given = source.merge(overrides)
    try:
        run = RunFolder(TypeAdapter(ExpandedPath).validate_python(given.tree.get("log_dir")))
    except ValidationError:
        return RunRequest(given.validate())  # names the problem
    plain = source.merge([item for item in overrides if _get_key(item) in COMMAND_KEYS], given)
    keys = source.list_overridden_keys(overrides, given)

    # 1. Keep the earlier overrides that neither this command nor an edit has replaced
    is_record = is_current_record(file, run)

    def hash_value(key: str) -> str:  # the record has the overrides, but nobody has edited it
        return "" if is_record else source.hash_value(key, plain)

    if resume != "auto" and _was_started_before_requeue(run):
        resume = "auto"
    origin = _find_origin(run, resume, is_stage=stage_overrides is not None)
    stored = RunSettings() if origin is None else RunSettings.read(origin)
    if stored is None:
        assert origin is not None
        values, defaults = upgrade_settings(
            origin, file, given, is_stage=stage_overrides is not None
        )
        stored = RunSettings({key: Override(value, "") for key, value in values.items()}, defaults)
    kept = {
        key: replace(item, config_hash=hash_value(key) or item.config_hash)
        for key, item in stored.overrides.items()
        if "" in (item.config_hash, hash_value(key)) or item.config_hash == hash_value(key)
        if item.written_as not in keys and not any(_is_within(key, other) for other in keys)
    }

    # 2. Load the config with these overrides and the run's defaults
    unit = source.get_step_unit(overrides)
    texts = {
        key: format_override(key, _move_paths(item.value, _RUN, run.path.as_posix()), unit)
        for key, item in kept.items()
    }
    try:
        merged = source.merge([*texts.values(), *overrides]) if texts else given
        config = merged.validate()
    except ConfigError as error:
        if not texts:
            raise
        earlier = join_command([*texts.values()])
        raise ConfigError(
            f"{str(error).rstrip('.')}. {run.path} also uses the overrides of earlier commands: "
            f"{earlier}"
        ) from None
    has_trained = origin is not None and (origin.list_checkpoints() or origin.final.exists())
    defaults = dict(stored.defaults) if has_trained else {}
    pinned = stored.derived if has_trained else {}
    if has_trained:
        numbers = {key: n for key, n in stored.derived_numbers.items() if content.get(key) == n}
    else:
        numbers = {key: content[key] for key in list_derived_keys(file, content)}
    derived = _derive_values(config.num_steps, merged, numbers, pinned)
    config = config.model_copy(update=derived)
    recorded = read_recorded_config(origin) if origin and has_trained else {}
    _protect_kept_checkpoints(config, defaults, recorded)
    config = _apply_defaults(config, defaults)

    # 3. Add this command's overrides
    dumped = config.model_dump(mode="json", by_alias=True, exclude_unset=True)
    redacted = {key: redact(value) for key, value in dumped.items()}  # secrets are never stored
    for key, written_as in keys.items():
        value = _look_up(dumped, key)
        if value != _MISSING and key not in COMMAND_KEYS and value == _look_up(redacted, key):
            value = _move_paths(value, run.path.as_posix(), _RUN)
            kept[key] = Override(value, hash_value(key), written_as)
    prepare_recorded_config(config, file, merged.explicit_keys)
    changed = {
        key: text
        for key, text in texts.items()
        if _normalize(_look_up(plain.tree, key)) != _normalize(_look_up(merged.tree, key))
    }
    steps = _normalize(_look_up(plain.tree, "num_steps")) if "num_steps" in changed else 0
    job = stored.job if resume == "auto" and has_trained else SlurmJob.read_environment()
    settings = replace(
        stored, overrides=kept, defaults=defaults, derived=derived, derived_numbers=numbers, job=job
    )
    return RunRequest(
        config,
        settings,
        [*texts.values()],
        changed,
        is_official_config(source.content),
        unit,
        int(steps) if isinstance(steps, float) else 0,
        [*keys],
        resume,
    )


def format_override(key: str, value: Any, step_unit: int = 1) -> str:
    """Return the `KEY=VALUE` override that gives a key this JSON value."""
    value = value * step_unit if key in STEP_COUNT_KEYS else value
    text = yaml.safe_dump([value], default_flow_style=True, width=float("inf"), allow_unicode=True)
    return f"{key}={text.strip()[1:-1]}"


def _was_started_before_requeue(run: RunFolder) -> bool:
    """Return True if this Slurm job started the run, saved work, and has been requeued since."""
    job = SlurmJob.read_environment()
    if job is None or not job.restart_count or not run.has_trained():
        return False
    try:
        first = (RunSettings.read(run) or RunSettings()).job
    except UserError:  # the job would have replaced an unusable file
        return False
    return first is not None and first.id == job.id and first.restart_count < job.restart_count


def _derive_values(
    num_steps: int, merged: MergedConfig, numbers: Collection[str], pinned: Mapping[str, int]
) -> dict[str, int]:
    """Derive the keys that are `auto`, and the keys in `numbers` that no override sets."""
    derived = {}
    for key, formula in STEP_FORMULAS.items():
        if merged.tree.get(key) == AUTO or (key in numbers and key not in merged.explicit_keys):
            derived[key] = pinned.get(key, formula(num_steps))
    return derived


def _protect_kept_checkpoints(
    config: AnyTrainConfig, defaults: dict[str, Any], recorded: Mapping[str, Any]
) -> None:
    """Make the latest `keep_last` and `keep_every` the defaults, in case they are removed."""
    for key in ("keep_last", "keep_every"):
        if key in config.model_fields_set:
            latest = getattr(config, key)
        else:
            latest = recorded.get(key, defaults.get(key))
        default = type(config).model_fields[key].default
        defaults[key] = latest if latest and latest > (default or 0) else default


def _apply_defaults(config: Config, defaults: dict[str, Any]) -> Config:
    """Give the unset keys of a config the run's `defaults`, and add new keys to `defaults`."""
    changed = []

    def pin(section: Any, path: str) -> Any:
        if isinstance(section, tuple):
            return [pin(item, path) for item in section]
        if not isinstance(section, BaseModel):
            return section
        path += f"{section.type}." if hasattr(section, "type") else ""
        tree, dumped = {}, section.model_dump(mode="json")
        for name, info in type(section).model_fields.items():
            if name in section.model_fields_set:
                tree[info.alias or name] = pin(getattr(section, name), f"{path}{name}.")
            elif name not in (*COMMAND_KEYS, *MODEL_KEYS):
                value = defaults.setdefault(path + name, dumped[name])
                if value != dumped[name]:
                    tree[name] = value
                    changed.append(name)
        return tree

    tree = pin(config, "")
    return type(config).model_validate(tree) if changed else config


@dataclass(frozen=True)
class _ConfigSource:
    """The contents of a config file, and the `fixed` overrides that count as part of it."""

    file: Path
    content: dict[str, Any]
    fixed: Sequence[str]

    def merge(self, overrides: Sequence[str], fallback: MergedConfig | None = None) -> MergedConfig:
        """Apply overrides. `fallback` is the result if the file needs other overrides to load."""
        try:
            return merge_config(AnyTrainConfig, self.content, self.file, [*self.fixed, *overrides])
        except ConfigError:
            if fallback is None:
                raise
            return replace(fallback, tree=self._get_written_values())

    def list_overridden_keys(self, overrides: Sequence[str], given: MergedConfig) -> dict[str, str]:
        """Map each key that `overrides` set to the official key that stands for it, or to ""."""
        explicit = [*map(_get_key, overrides)]
        keys = dict.fromkeys(explicit, "")
        for name in explicit:
            if _look_up(given.tree, name) == _MISSING:
                without = self.merge([item for item in overrides if _get_key(item) != name], given)
                keys |= dict.fromkeys(_iter_changed_keys(without.tree, given.tree, explicit), name)
        return keys

    def hash_value(self, key: str, plain: MergedConfig) -> str:
        """Hash the file's value for a key. Another `type` changes all keys of a section."""
        written = self._get_written_values() if is_official_config(self.content) else {}
        tree = plain.tree if _look_up(written, key) == _MISSING else written
        values = [_look_up(tree, key), _look_up(tree, f"{key.partition('.')[0]}.type")]
        folder = Path(str(self._get_written_values().get("log_dir"))).as_posix()
        values = _normalize(_move_paths(values, folder, _RUN))
        return compute_short_hash(json.dumps(values, sort_keys=True, default=str))

    def get_step_unit(self, overrides: Sequence[str]) -> int:
        """Return the number by which the official format divides step counts, or else 1."""
        if not is_official_config(self.content):
            return 1
        count = 10**9
        return round(count / int(self.merge([*overrides, f"num_steps={count}"]).tree["num_steps"]))

    def _get_written_values(self) -> dict[str, Any]:
        return expand_dotted_keys(canonicalize_keys(self.content, AnyTrainConfig)[0])


def _get_key(override: str) -> str:
    """Return the dotted key of an override, with an alias replaced."""
    return next(iter(canonicalize_keys({override.partition("=")[0].strip(): 0}, AnyTrainConfig)[0]))


def _find_origin(run: RunFolder, resume: Resume, is_stage: bool) -> RunFolder | None:
    """Return the run whose settings a command continues, or None if it starts a new run."""
    if isinstance(resume, Path):
        other = RunFolder.containing(resume)
        return other if other and not run.has_checkpoint(resume) else run
    has_started = run.has_trained() or (is_stage and (run.settings.exists() or run.final.exists()))
    return run if resume == "auto" and has_started else None


def _iter_changed_keys(old: Any, new: Any, skipped: Sequence[str], key: str = "") -> Iterator[str]:
    """Yield the keys that overrides under the official format's own names have changed."""
    if any(_is_within(key, other) for other in skipped):
        return
    if isinstance(new, dict) and (not key or (isinstance(old, dict) and old.keys() <= new.keys())):
        for name, value in new.items():
            inner = f"{key}.{name}" if key else name
            yield from _iter_changed_keys(old.get(name, _MISSING), value, skipped, inner)
    elif old != new and not any(_is_within(other, key) for other in skipped):
        yield key


def _is_within(key: str, section: str) -> bool:
    return f"{key}.".startswith(f"{section}.")


def _look_up(tree: Any, key: str) -> Any:
    for name in key.split("."):
        tree = tree.get(name, _MISSING) if isinstance(tree, dict) else _MISSING
    return tree


def _normalize(value: Any) -> Any:
    """Give YAML scalars their types, so that `1e-3` equals `0.001`."""
    if isinstance(value, dict):
        return {str(key): _normalize(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [*map(_normalize, value)]
    with suppress(TypeError, ValueError, OverflowError):
        return float(resolve_scalars(value))
    return resolve_scalars(value)


def _move_paths(value: Any, old: str, new: str) -> Any:
    """Replace the folder `old` at the start of a path, or of the paths in a list."""
    if isinstance(value, list):
        return [_move_paths(item, old, new) for item in value]
    path = value.replace(os.sep, "/") if isinstance(value, str) else ""
    return new + path.removeprefix(old) if path.startswith(f"{old}/") else value
