"""Read how a run's latest weights were trained, and find what differs between two runs."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, Self

from demo_t2v.core.checkpoint_state import CheckpointState, SourceModel
from demo_t2v.core.file_names import compute_short_hash, get_public_name
from demo_t2v.core.messages import escape_control_characters, format_count, truncate_text
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.core.run_history import TrainedSettings
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.config_record import (
    SAMPLING_KEYS,
    list_changes,
    read_history,
    read_recorded_config,
)
from demo_t2v.weights.run_snapshots import find_run, read_run_snapshots

STEPS: Final = "steps"
"""The key of a difference in the number of completed steps."""
_TEXT_KEYS: Final = ("negative_prompt", "caption")
_MAX_VALUE_LENGTH: Final = 100


@dataclass(frozen=True)
class TrainedRun:
    """A run's latest weights, and the training that led to them."""

    folder: RunFolder
    weights: Path
    is_lora: bool
    step: int | None
    history: Sequence[TrainedSettings]
    """The settings up to `step`, oldest first. Empty if they are not recorded."""
    config: Mapping[str, Any]
    """The values of the latest config record."""
    sources: Mapping[str, SourceModel]
    """The pretrained models by config key. Empty if no checkpoint records them."""

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read the run at `path`. Raises UserError if it has no weights or a corrupt history."""
        folder, saved = find_run(path), read_run_snapshots(path)
        *_, weights = saved.snapshots.values()
        step = saved.latest_step
        history = [entry for entry in read_history(folder) if step is None or entry.step < step]
        config = read_recorded_config(folder)
        return cls(folder, weights, saved.is_lora, step, history, config, _read_sources(folder))

    @property
    def seed(self) -> int | None:
        """The training seed, or None if it is not recorded."""
        return self.history[0].values.get("seed") if self.history else None

    @property
    def is_unfinished(self) -> bool:
        """True if the weights have fewer steps than the run's config asks for."""
        return self.step is not None and self.step < self.config.get("num_steps", 0)

    def list_differences(self, other: TrainedRun) -> list[str]:
        """List the keys, except for the seed, that can make the runs' results differ."""
        keys = [STEPS] if self.step != other.step else []
        if not (self.history and other.history):
            return keys
        keys += self._list_other_sources(other)
        end = min(self.step or 0, other.step or 0)
        starts = {entry.step for entry in (*self.history, *other.history) if entry.step < end}
        for step in sorted({0, *starts}):
            keys += _list_other_settings(self._get_settings(step), other._get_settings(step))
        if not (self.is_lora or other.is_lora):  # a full model stores its sampling defaults
            keys += [key for key in SAMPLING_KEYS if self.config.get(key) != other.config.get(key)]
        if STEPS in keys and not (self.is_unfinished or other.is_unfinished):
            keys = [key for key in keys if key != "num_steps"]  # says the same
        return [*dict.fromkeys(keys)]

    def format_setting(self, key: str) -> str:
        """Format a key of `list_differences` with its values, and without local folders."""
        if key == STEPS:
            return "unknown steps" if self.step is None else format_count(self.step, "step")
        if source := self.sources.get(key):
            return f"{key} {get_public_name(source.name)} (hash {source.fingerprint[:8]})"
        texts: list[str] = []
        previous = None
        for entry in self.history:
            if (text := _format_value(entry, key, self.config)) != previous:
                texts.append(f"{text} from step {entry.step}" if texts else text)
            previous = text
        return f"{key} {', then '.join(texts) or 'not recorded'}"

    def _get_settings(self, step: int) -> TrainedSettings:
        """Return the settings that trained the step after `step` completed ones."""
        return next((e for e in reversed(self.history) if e.step <= step), self.history[0])

    def _list_other_sources(self, other: TrainedRun) -> list[str]:
        if not (self.sources and other.sources):  # their checkpoints were deleted
            return ["base"] if self.config.get("base") != other.config.get("base") else []
        ours, theirs = ({k: v.fingerprint for k, v in run.sources.items()} for run in (self, other))
        keys = [key for key in ours | theirs if ours.get(key) != theirs.get(key)]
        if "base" not in keys:
            return keys
        return [k for k in keys if k == "base" or not (self._is_base(k) and other._is_base(k))]

    def _is_base(self, key: str) -> bool:
        """Return True if a component comes from the base model."""
        source, base = self.sources.get(key), self.sources.get("base")
        return bool(source and base and source.folder == base.folder)


def _read_sources(run: RunFolder) -> Mapping[str, SourceModel]:
    for checkpoint in run.list_step_folders():
        with suppress(OSError, ValueError):
            return CheckpointState.read(checkpoint).sources or {}
    return {}


def _list_other_settings(one: TrainedSettings, other: TrainedSettings) -> list[str]:
    keys = [*(one.values | other.values)]
    one, other = (replace(e, values={k: _get_value(e, k) for k in keys}) for e in (one, other))
    changed = [*list_changes(one, other, {"seed", "num_steps"})]
    has_decay = one.values.get("lr_schedule") != "constant" or one.values.get("decay_steps")
    if has_decay and one.values.get("num_steps") != other.values.get("num_steps"):
        changed.append("num_steps")  # sets the learning rate of every step
    return changed


def _get_value(settings: TrainedSettings, key: str) -> Any:
    """Return a setting. One that was added to the code after the run counts as its default."""
    if key in settings.values:
        return settings.values[key]
    if key.endswith("_weight"):  # the run's code lacked this loss, whatever its default is now
        return 0.0
    field = DenoiserTrainConfig.model_fields.get(key)
    return field.default if field and isinstance(field.default, int | float | str) else None


def _format_value(settings: TrainedSettings, key: str, config: Mapping[str, Any]) -> str:
    value, digest = _get_value(settings, key), settings.fingerprints.get(key)
    if hashes := settings.datasets.get(key):
        value = settings.values.get(f"{key}.folder") or settings.values.get(f"{key}.video_dir")
        digest = compute_short_hash(" ".join(hashes))
    elif key not in settings.values and key in (*SAMPLING_KEYS, "base"):
        value = config.get(key)
    if value is None:
        return "unset"
    if key == "latents":  # each run may have a cache of its own
        return "set"
    if not isinstance(value, str):
        return json.dumps(value, ensure_ascii=False).removesuffix(".0")
    text = f"“{value}”" if key.endswith(_TEXT_KEYS) else get_public_name(value)
    if len(text) > _MAX_VALUE_LENGTH:
        text, digest = truncate_text(text, _MAX_VALUE_LENGTH), digest or compute_short_hash(text)
    return escape_control_characters(f"{text} (hash {digest[:8]})" if digest else text)
