"""Format generation settings for column labels and report notes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from demo_t2v.config.inference import get_flag
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.messages import escape_control_characters, truncate_text
from demo_t2v.evaluation.generation_settings import (
    DEFAULT_NEGATIVE_PROMPT,
    FILE_SETTINGS,
    NEGATIVE_PROMPT,
    shorten_source,
)
from demo_t2v.inference.records import (
    LORA_SCALING,
)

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
