"""Read the generation settings of videos from their manifest records, for results and labels."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Final

from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import (
    CHOSEN_BY_PLANNER,
    IMPLIED_SETTINGS,
    TRANSFORMERS,
    get_flag,
)
from demo_t2v.core.file_names import compute_short_hash, get_public_name
from demo_t2v.core.messages import escape_control_characters, truncate_text
from demo_t2v.inference.records import (
    DEMO_FAMILY,
    LORA_SCALING,
    SETTINGS,
    get_effective_settings,
    identify_setting,
)

ManifestRecord = Mapping[str, Any]
"""The manifest record of a video."""
NEGATIVE_PROMPT: Final = "negative_prompt"
DEFAULT_NEGATIVE_PROMPT: Final = "default_negative_prompt"
"""The result setting for the command's negative prompt, if only some of the videos used it."""
FILE_SETTINGS: Final = ("lora", "motion_word", *TRANSFORMERS, "image")
"""The settings that name files. The key `NAME_hash` identifies their content."""
_STORED_KEYS: Final = (*SETTINGS, *(f"{key}_hash" for key in FILE_SETTINGS))
_MAX_VALUE_LENGTH: Final = 140  # fits DEMO's negative prompt
_LABELS: Final = {
    NEGATIVE_PROMPT: "negative prompt",
    DEFAULT_NEGATIVE_PROMPT: "negative prompt of the rows without their own",
    LORA_SCALING: "LoRA scaling",
    "speed_calibration": "speed calibration",
    "lora": "LoRA",
    "lora_strength": "LoRA strength",
    "lora_expert": "LoRA expert",
}


def build_generation_settings(records: Sequence[ManifestRecord]) -> dict[str, Any]:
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


def build_family_setting(records: Sequence[ManifestRecord]) -> dict[str, str]:
    """Build the result setting that names the videos' model family, or {} if they have several."""
    families = {record.get("family", DEMO_FAMILY) for record in records}
    return {"family": families.pop()} if len(families) == 1 else {}


def apply_video_settings(
    requested: Mapping[str, Any], records: Sequence[ManifestRecord]
) -> dict[str, Any]:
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


def read_video_settings(record: ManifestRecord) -> dict[str, Any]:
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


def is_expected_setting(key: str, value: Any) -> bool:
    """Return True if a recorded setting has a type that the option of this name accepts."""
    types = {"string", "null"} if key.endswith("_hash") else _list_option_types()[key]
    if value == []:
        return any(name.startswith("array") for name in types)
    return _get_type(value) in types or ("boolean" in types and value == CHOSEN_BY_PLANNER)


def _get_type(value: Any) -> str:
    """Return the JSON type of a value, or "" for one that no option has, such as NaN."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "boolean"
    if isinstance(value, str):
        return "string"
    if isinstance(value, int) or (isinstance(value, float) and math.isfinite(value)):
        return "number"
    if isinstance(value, list) and len(types := {*map(_get_type, value)}) == 1:
        return f"array of {types.pop()}"
    return ""


@cache
def _list_option_types() -> dict[str, set[str]]:
    properties = InferenceConfig.model_json_schema(by_alias=False)["properties"]
    return {key: _collect_types(schema) for key, schema in properties.items()}


def _collect_types(schema: Mapping[str, Any]) -> set[str]:
    if schema.get("type") == "array":
        item = schema.get("items") or schema["prefixItems"][0]
        return {f"array of {name}" for name in _collect_types(item)}
    if "type" in schema:
        return {"number" if schema["type"] == "integer" else schema["type"]}
    choices = schema.get("anyOf") or schema.get("oneOf") or ()
    return {name for choice in choices for name in _collect_types(choice)}


def format_setting(settings: Mapping[str, Any], key: str) -> str:
    """Format a setting's label and value, as in `guidance 3`."""
    label = _LABELS.get(key) or get_flag(key).removeprefix("--").replace("-", " ")
    return f"{label} {_format_value(settings, key)}"


def _format_value(settings: Mapping[str, Any], key: str) -> str:
    """Format a setting on one line. Different values give different text."""
    value = settings[key]
    if value is None:
        is_off = key in (*FILE_SETTINGS, "cache", "motion_prompt", "speed")
        return "none" if is_off else "default"
    if key in (*FILE_SETTINGS, "model"):
        hashes = " ".join(part[:8] for part in str(settings.get(f"{key}_hash", "")).split())
        names = format_text(shorten_source(value))
        return f"{names} (hash {hashes})" if hashes else names
    if key in (NEGATIVE_PROMPT, DEFAULT_NEGATIVE_PROMPT, "motion_prompt"):
        return format_text(value)
    if isinstance(value, bool):
        return "on" if value else "off"
    items = value if isinstance(value, list) else [value]
    separator = " to " if key.endswith("guidance_interval") else ", "
    return separator.join(str(item).removesuffix(".0") for item in items)


def format_text(value: Any) -> str:
    """Quote a text or a list of texts. A truncated text gets a hash, which keeps it distinct."""
    text = ", ".join(map(str, value)) if isinstance(value, list) else str(value)
    text = escape_control_characters(text.replace("\r\n", "\n")).replace("\n", r"\n")
    if len(text) <= _MAX_VALUE_LENGTH:
        return f"“{text}”" if text else "empty"
    return f"“{truncate_text(text, _MAX_VALUE_LENGTH)}” (hash {compute_short_hash(text)[:8]})"
