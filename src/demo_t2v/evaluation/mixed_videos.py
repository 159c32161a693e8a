"""Detect a folder whose videos were generated with different models or settings."""

from __future__ import annotations

import json
import posixpath
import re
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from demo_t2v.core.messages import escape_control_characters, warn_once
from demo_t2v.evaluation.generation_settings import FILE_SETTINGS, read_video_settings
from demo_t2v.evaluation.report.setting_notes import format_setting
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.records import SETTINGS, get_setting, identify_setting, join_timeline

_COMMAND_FIELDS: Final = ("model", "model_hash", "settings")
_ROW_FIELDS: Final = ("prompt", "motion", "negative_prompt", "image", "image_hash")
"""The record fields that one command's prompt file can vary from row to row."""
_SETTINGS: Final = [key for key in (*SETTINGS, "prompt") if key not in ("seed", "format", "dtype")]
"""Other seeds and formats add videos by design, and the dtype follows the device."""
_NUMBERED_ID: Final = re.compile(r"\d|row \d")
"""Matches the default IDs, which the prompts of unrelated commands share."""
_MAX_VARIANTS_SHOWN: Final = 3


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
    return _describe_variants(variants, ["model"]) or _describe_variants(variants, _SETTINGS)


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
    by_values: dict[tuple[Hashable, ...], list[_Variant]] = defaultdict(list)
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
    fields = {key: value for key, value in record.items() if value is not None}
    recorded = {key: get_setting(fields.get("settings", {}), key) for key in SETTINGS}
    settings = read_video_settings({**fields, "settings": fields.get("settings", {}) | recorded})
    if motion := join_timeline(settings.pop("motion", None), settings.get("motion_prompt")):
        settings["motion_prompt"] = motion
    return settings | {key: record.get(key) for key in ("prompt", "model", "model_hash")}


def _identify(settings: Mapping[str, Any], key: str) -> Hashable:
    """Identify a setting, or return None if it is invalid or its file has no hash."""
    if key not in settings:
        return None
    if key in (*FILE_SETTINGS, "model") and settings[key] and not settings.get(f"{key}_hash"):
        return None
    return identify_setting(settings, key)
