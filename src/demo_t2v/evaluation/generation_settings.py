"""Derive the generation settings that a result file stores from the videos' manifest records."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from demo_t2v.config.inference import (
    CHOSEN_BY_PLANNER,
    IMPLIED_SETTINGS,
    TRANSFORMERS,
)
from demo_t2v.core.file_names import get_public_name
from demo_t2v.evaluation.record_types import is_expected_setting
from demo_t2v.inference.records import (
    DEMO_FAMILY,
    SETTINGS,
    get_effective_settings,
    identify_setting,
)

Record = Mapping[str, Any]
"""The manifest record of a video."""
NEGATIVE_PROMPT: Final = "negative_prompt"
DEFAULT_NEGATIVE_PROMPT: Final = "default_negative_prompt"
"""The result setting for the command's negative prompt, if only some of the videos used it."""
FILE_SETTINGS: Final = ("lora", "motion_word", *TRANSFORMERS, "image")
"""The settings that name files. The key `NAME_hash` identifies their content."""
_STORED_KEYS: Final = (*SETTINGS, *(f"{key}_hash" for key in FILE_SETTINGS))


def build_generation_settings(records: Sequence[Record]) -> dict[str, Any]:
    """Build the result settings for a folder, or {} if a video has no recorded settings.

    `generation` has the settings that all videos share, and `mixed_settings` names the others.
    """
    videos = [read_video_settings(record) for record in records]
    if not videos or not all(videos):
        return {}
    shared, mixed = _split_settings(videos)
    settings: dict[str, Any] = {"generation": shared}
    if mixed:
        settings["mixed_settings"] = mixed
    if NEGATIVE_PROMPT in mixed:
        first, *others = (record["settings"].get(NEGATIVE_PROMPT) for record in records)
        is_used = any(video.get(NEGATIVE_PROMPT) == first for video in videos)
        if is_used and all(text == first for text in others):
            settings[DEFAULT_NEGATIVE_PROMPT] = first
    return settings | build_family_setting(records)


def build_family_setting(records: Sequence[Record]) -> dict[str, str]:
    """Build the result setting that names the videos' model family, or {} if they have several."""
    families = {record.get("family", DEMO_FAMILY) for record in records}
    return {"family": families.pop()} if len(families) == 1 else {}


def apply_video_settings(requested: Mapping[str, Any], records: Sequence[Record]) -> dict[str, Any]:
    """Update a command's settings with what the prompt file and the memory planner chose.

    The negative prompt becomes None if the rows have several, and none of them uses the command's.
    """
    videos = [read_video_settings(record) for record in records]
    shared, _ = _split_settings(videos)
    settings = dict(requested)
    for key in (NEGATIVE_PROMPT, "image", "image_hash"):
        if key in shared:
            settings[key] = shared[key]
    if all(video.get(NEGATIVE_PROMPT) != settings.get(NEGATIVE_PROMPT) for video in videos):
        settings[NEGATIVE_PROMPT] = None
    for key in IMPLIED_SETTINGS:
        if any(video.get(key) == CHOSEN_BY_PLANNER for video in videos):
            settings[key] = CHOSEN_BY_PLANNER
    return settings


def shorten_source(source: Any) -> Any:
    """Return the public name of a path or URL, or of each one in a list."""
    if isinstance(source, list):
        return [shorten_source(item) for item in source]
    return get_public_name(source) if isinstance(source, str) else source


def read_video_settings(record: Record) -> dict[str, Any]:
    """Return the recorded settings of a video, without defaults for the missing ones."""
    merged = get_effective_settings(record) if "settings" in record else {}
    keys = [key for key in _STORED_KEYS if key in merged]
    return {key: merged[key] for key in keys if is_expected_setting(key, merged[key])}


def _split_settings(videos: Sequence[Mapping[str, Any]]) -> tuple[dict[str, Any], list[str]]:
    """Return the settings that all videos share, and the keys of the other settings."""
    shared: dict[str, Any] = {}
    mixed: list[str] = []
    for key in _STORED_KEYS:
        if not any(key in video for video in videos):
            continue
        if len({identify_setting(video, key) for video in videos}) > 1:
            mixed.append(key)
        elif key in videos[0]:
            shared[key] = shorten_source(videos[0][key]) if key in FILE_SETTINGS else videos[0][key]
    return shared, mixed
