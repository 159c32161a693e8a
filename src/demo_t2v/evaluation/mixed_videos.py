"""Detect a folder whose videos were generated with different models or settings."""

from __future__ import annotations

import json
import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from pydantic import TypeAdapter, ValidationError

from demo_t2v.config import InferenceConfig, load
from demo_t2v.config.inference import CHOSEN_BY_PLANNER
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import escape_control_characters, warn_once
from demo_t2v.evaluation.generation_settings import FILE_SETTINGS, SETTINGS, read_video_settings
from demo_t2v.evaluation.report.setting_notes import format_setting
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.default_model import FALLBACK_MODEL, choose_model
from demo_t2v.inference.jobs import join_motion_options
from demo_t2v.inference.manifest import get_record_settings
from demo_t2v.loaders.model_folder import DEFAULT_MODEL

_COMMAND_FIELDS: Final = ("model", "model_hash", "settings")
_ROW_FIELDS: Final = ("prompt", "motion", "negative_prompt", "image", "image_hash")
"""The record fields that one command's prompt file can vary from row to row."""
_SETTINGS: Final = [key for key in (*SETTINGS, "prompt") if key not in ("seed", "format", "dtype")]
"""Other seeds and formats add videos by design, and the dtype follows the device."""
_SHARED_SETTINGS: Final = [k for k in _SETTINGS if "guidance" not in k and k != "scheduler"]
"""The settings for which the automatically chosen models have the same defaults."""
_NUMBERED_ID: Final = re.compile(r"\d|row \d")
"""Matches the default IDs, which the prompts of unrelated commands share."""
_MAX_VARIANTS_SHOWN: Final = 3
_MOTION_LIST: Final = TypeAdapter(list[str])


class _Variant(NamedTuple):
    """The settings that some videos share, and the names of these videos."""

    settings: Mapping[str, Any]
    names: list[str]


def warn_about_mixed_videos(folder: Path, videos: Iterable[VideoSource]) -> list[str]:
    """Warn if the videos' models, settings or rows conflict, and return the notes for the results.

    Videos that `generate` did not record are ignored.
    """
    generated = [video for video in videos if _is_generated(video.record)]
    if difference := _compare_commands(generated):
        note = f"mixes videos of different models or settings ({difference})"
    elif rows := _compare_rows(generated):
        note = f"mixes old and new videos of edited prompt rows ({len(rows):,} in all; {rows[0]})"
    else:
        return []
    warn_once(
        f"{folder} {note}. All of them are included. To score only one command's videos, run that "
        "`demo-t2v generate` command with a new --out folder."
    )
    return [note]


def _is_generated(record: Mapping[str, Any]) -> bool:
    has_settings = isinstance(record.get("settings"), dict) and "format" in record["settings"]
    return has_settings and record.keys() >= {"model_hash", "settings_hash"}


def _compare_commands(videos: Sequence[VideoSource]) -> str:
    """Describe how the models differ, or else how one model's settings differ, or return ""."""
    variants = _list_variants(videos, _COMMAND_FIELDS)
    by_model: dict[str, list[_Variant]] = defaultdict(list)
    for variant in variants:
        by_model[variant.settings["model_hash"]].append(variant)
    is_automatic = len(by_model) == 2 and _has_automatic_models(videos)
    if difference := _describe_variants(variants, _SHARED_SETTINGS if is_automatic else ["model"]):
        return difference
    per_model = (_describe_variants(group, _SETTINGS) for group in by_model.values())
    return next(filter(None, per_model), "")


def _compare_rows(videos: Sequence[VideoSource]) -> list[str]:
    """Describe each prompt row whose videos come from different versions of the row."""
    by_row: dict[tuple[str, ...], list[VideoSource]] = defaultdict(list)
    for video in videos:
        prompt = video.prompt if _NUMBERED_ID.match(video.id) else ""
        by_row[posixpath.dirname(video.name), video.id, prompt].append(video)
    rows = (_list_variants(row, _ROW_FIELDS) for row in by_row.values())
    return [*filter(None, (_describe_variants(row, _SETTINGS) for row in rows))]


def _list_variants(videos: Sequence[VideoSource], fields: Sequence[str]) -> list[_Variant]:
    """Group the videos by their records' `fields`, or return [] if these are all equal."""
    by_fields: dict[str, list[str]] = defaultdict(list)
    for video in videos:  # reading settings is slow, but few records are distinct
        by_fields[json.dumps({key: video.record.get(key) for key in fields})].append(video.name)
    if len(by_fields) < 2:
        return []
    return [_Variant(_read_settings(json.loads(text)), names) for text, names in by_fields.items()]


def _describe_variants(variants: Sequence[_Variant], keys: Sequence[str]) -> str:
    """Count the videos for each value of the `keys` that differ, or return "" if none does."""
    if len(variants) < 2:
        return ""
    differing = [key for key in keys if _count_values(variants, key) > 1]
    by_values: dict[tuple[str | None, ...], list[_Variant]] = defaultdict(list)
    for variant in variants:
        values = tuple(_identify(variant.settings, key) for key in differing)
        if any(value is not None for value in values):
            by_values[values].append(variant)
    groups = [*by_values.values()]
    parts = [_format_group(group, differing) for group in groups[:_MAX_VARIANTS_SHOWN]]
    if others := len(groups) - len(parts):
        parts.append(f"and {others:,} more")
    return escape_control_characters("; ".join(parts))


def _count_values(variants: Sequence[_Variant], key: str) -> int:
    return len({_identify(variant.settings, key) for variant in variants} - {None})


def _format_group(group: Sequence[_Variant], keys: Sequence[str]) -> str:
    """Describe variants that agree on `keys`, as in `2 with guidance 3, such as a.mp4`."""
    settings = group[-1].settings
    known = [key for key in keys if _identify(settings, key) is not None]
    label = " and ".join(format_setting(settings, key) for key in known)
    count = sum(len(variant.names) for variant in group)
    return f"{count:,} with {label}, such as {group[0].names[0]}"


def _read_settings(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return a record's prompt, model and settings, with defaults for the missing settings."""
    settings: dict[str, Any] = {}
    with suppress(ConfigError):  # conflicting keys
        recorded = get_record_settings({"settings": record.get("settings", {})})
        settings = read_video_settings({**record, "settings": {"image": None, **recorded}})
    if motion := join_motion_options(settings.pop("motion", None), settings.get("motion_prompt")):
        with suppress(ValidationError):  # a JSON list means the same as its joined entries
            motion = "; ".join(_MOTION_LIST.validate_json(motion))
        settings["motion_prompt"] = motion
    return settings | {key: record.get(key) for key in ("prompt", "model", "model_hash")}


def _identify(settings: Mapping[str, Any], key: str) -> str | None:
    """Return a text that is equal for equivalent values, or None if the value is not comparable."""
    if settings.get(key, CHOSEN_BY_PLANNER) == CHOSEN_BY_PLANNER:
        return None
    if key in (*FILE_SETTINGS, "model") and settings[key]:
        return settings.get(f"{key}_hash")
    return format_setting(settings, key)


def _has_automatic_models(videos: Sequence[VideoSource]) -> bool:
    """Return True if a command without --model would have chosen the model of every prompt."""
    requests = {(v.record.get("prompt", ""), v.record.get("motion")) for v in videos}
    used = {(video.record.get("prompt", ""), video.record.get("model")) for video in videos}
    if {model for _, model in used} != {DEFAULT_MODEL, FALLBACK_MODEL}:
        return False
    settings = next(v.record for v in videos if v.record["model"] == FALLBACK_MODEL)["settings"]
    config = InferenceConfig()
    with suppress(ConfigError):
        options = {key: settings[key] for key in settings.keys() & {"speed", "fps", "num_frames"}}
        config = load(InferenceConfig, None, (), options)
    # A prompt keeps its model for other motions, so any of its rows may have decided.
    return used <= {(text, choose_model(text, motion, config).name) for text, motion in requests}
