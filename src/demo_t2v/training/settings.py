"""Decide where each setting of a training command comes from, and remember it in the run.

`load_run` gives each key the first of these values that exists:

1. An override in this command. Options such as `--steps` are overrides too.
2. An override that the run remembers from an earlier command. It stays until rule 1, or an edit of
   its key or of its section's `type` in the config file, replaces it. To notice such an edit, the
   run stores a hash of the file's value next to the override. Secrets and the `COMMAND_KEYS` are
   never remembered.
3. For a stage of a recipe, the value that the recipe sets.
4. The value in the config file. `train --clips` writes that file, `runs/NAME.yaml`, once: from the
   overrides of its first command and the defaults of `lora_config`.
5. The default that the key had when the run first used it, except for model names and the
   `COMMAND_KEYS`. A raised `keep_last` or `keep_every` stays even if its key is removed.
6. The default in `training/config/`.

A value of `auto` is derived from `num_steps` when the run starts, and then stays. So do the numbers
that `list_derived_keys` finds in an older file. Rules 2 and 5 apply only to a command that
continues a run: starting over keeps only the config file. If the command resumes a checkpoint of
another run, it uses what that run remembers.

Afterward, `preflight.prepare_config` applies the DeepSpeed JSON, the device and the base model.
The JSON replaces the values of rules 2 to 6, whereas a conflict with rule 1 is refused.
A recipe with a time budget adds its plan as overrides that are not remembered.

| File in the run folder | Contents | Used for |
|---|---|---|
| `settings.json` | The values of rules 2 and 5 and `auto` | Continuing the run (`RunSettings`) |
| `effective_config.yaml` | The latest full config | Repeating the run (`config_record`) |
| `config_history.json` | What trained each step | Reporting changes (`config_record`) |

`load_run` takes values from the last two only for `keep_last` and `keep_every` in rule 5, and for
an older run that has no `settings.json` (`upgrades`).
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
    read_recorded_config,
    unset_written_defaults,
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
    command = _Command.build(source, overrides, given, run)

    # Find the run that the command continues, and read what that run remembers.
    if resume != "auto" and _was_started_before_requeue(run):
        resume = "auto"
    is_stage = stage_overrides is not None
    origin = _find_origin(run, resume, is_stage)
    stored = _read_settings(origin, file, given, is_stage)
    trained = origin if origin and (origin.list_checkpoints() or origin.final.exists()) else None

    # Rules 1 to 4: merge this command's overrides, the earlier ones and the file.
    kept = command.select_valid_overrides(stored.overrides)
    step_unit = source.get_step_unit(overrides)
    earlier = {
        key: format_override(key, _move_paths(item.value, _RUN, run.path.as_posix()), step_unit)
        for key, item in kept.items()
    }
    merged, config = command.load_config([*earlier.values()])

    # Rules 5 and 6: fill in `auto` and the defaults, which are fixed once the run has trained.
    if trained:
        numbers = {key: n for key, n in stored.derived_numbers.items() if content.get(key) == n}
        pinned, defaults = stored.derived, dict(stored.defaults)
        recorded = read_recorded_config(trained)
    else:
        numbers = {key: content[key] for key in list_derived_keys(file, content)}
        pinned, defaults, recorded = {}, {}, {}
    derived = _derive_values(config.num_steps, merged, numbers, pinned)
    config = config.model_copy(update=derived)
    _protect_kept_checkpoints(config, defaults, recorded)
    config = _apply_defaults(config, defaults)

    # Collect what the run remembers for its next command.
    settings = replace(
        stored,
        overrides=kept | command.collect_new_overrides(config),
        defaults=defaults,
        derived=derived,
        derived_numbers=numbers,
        job=stored.job if trained and resume == "auto" else SlurmJob.read_environment(),
    )
    remembered = {key: text for key, text in earlier.items() if command.differs(key, merged)}
    return RunRequest(
        config=unset_written_defaults(config, file, merged.explicit_keys),
        settings=settings,
        earlier_overrides=[*earlier.values()],
        remembered=remembered,
        is_official=is_official_config(content),
        step_unit=step_unit,
        config_steps=command.get_file_steps() if "num_steps" in remembered else 0,
        typed_keys=[*command.keys],
        resume=resume,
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


def _read_settings(
    origin: RunFolder | None, file: Path, given: MergedConfig, is_stage: bool
) -> RunSettings:
    """Return what the continued run remembers, which is nothing if the command starts a new run."""
    if origin is None:
        return RunSettings()
    if stored := RunSettings.read(origin):
        return stored
    values, defaults = upgrade_settings(origin, file, given, is_stage)
    return RunSettings({key: Override(value, "") for key, value in values.items()}, defaults)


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
        if hasattr(section, "type"):
            path += f"{section.type}."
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


@dataclass(frozen=True)
class _Command:
    """The config file and the overrides of one command, before the run's settings are added."""

    source: _ConfigSource
    overrides: Sequence[str]
    run: RunFolder
    given: MergedConfig
    """The file with all of the command's overrides."""
    plain: MergedConfig
    """The file with only the overrides of `COMMAND_KEYS`."""
    keys: Mapping[str, str]
    """The result of `_ConfigSource.list_overridden_keys`."""
    is_record: bool
    """True if the file is the run's unedited config record, which already has the overrides."""

    @classmethod
    def build(
        cls, source: _ConfigSource, overrides: Sequence[str], given: MergedConfig, run: RunFolder
    ) -> _Command:
        """Find out what the file says by itself, and which keys the command sets."""
        plain = source.merge([item for item in overrides if _get_key(item) in COMMAND_KEYS], given)
        keys = source.list_overridden_keys(overrides, given)
        return cls(source, overrides, run, given, plain, keys, is_current_record(source.file, run))

    def select_valid_overrides(self, stored: Mapping[str, Override]) -> dict[str, Override]:
        """Return the earlier overrides that neither this command nor an edit has replaced."""
        kept = {}
        for key, item in stored.items():
            current = self._hash_file_value(key)
            is_edited = bool(current and item.config_hash) and current != item.config_hash
            is_set = item.written_as in self.keys or any(_is_within(key, k) for k in self.keys)
            if not is_edited and not is_set:
                kept[key] = replace(item, config_hash=current or item.config_hash)
        return kept

    def load_config(self, earlier: Sequence[str]) -> tuple[MergedConfig, AnyTrainConfig]:
        """Add the `earlier` overrides, and return the values before and after validation."""
        if not earlier:
            return self.given, self.given.validate()
        try:
            merged = self.source.merge([*earlier, *self.overrides])
            return merged, merged.validate()
        except ConfigError as error:
            raise ConfigError(
                f"{str(error).rstrip('.')}. {self.run.path} also uses the overrides of earlier "
                f"commands: {join_command(earlier)}"
            ) from None

    def collect_new_overrides(self, config: AnyTrainConfig) -> dict[str, Override]:
        """Return the overrides of this command that the run remembers, with validated values."""
        dumped = config.model_dump(mode="json", by_alias=True, exclude_unset=True)
        redacted = {key: redact(value) for key, value in dumped.items()}
        overrides = {}
        for key, written_as in self.keys.items():
            value = _look_up(dumped, key)
            has_secret = value != _look_up(redacted, key)
            if value != _MISSING and key not in COMMAND_KEYS and not has_secret:
                value = _move_paths(value, self.run.path.as_posix(), _RUN)
                overrides[key] = Override(value, self._hash_file_value(key), written_as)
        return overrides

    def differs(self, key: str, merged: MergedConfig) -> bool:
        """Return True if a key has another value in `merged` than in the file."""
        in_file = _normalize(_look_up(self.plain.tree, key))
        return bool(in_file != _normalize(_look_up(merged.tree, key)))

    def get_file_steps(self) -> int:
        """Return the file's `num_steps`, or 0 if it has none."""
        steps = _normalize(_look_up(self.plain.tree, "num_steps"))
        return int(steps) if isinstance(steps, float) else 0

    def _hash_file_value(self, key: str) -> str:
        """Hash the file's value for a key, or return "" if the file cannot show an edit."""
        return "" if self.is_record else self.source.hash_value(key, self.plain)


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
