"""The record of a generated video, and the comparison of two videos' settings.

`generate`, `compare` and evaluation all decide with `identify_setting` whether two values of a
setting are the same.
"""

from __future__ import annotations

import json
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Annotated, Any, Final, cast

from pydantic import Field
from typing_extensions import TypedDict

from demo_t2v.config.inference import (
    CHOSEN_BY_PLANNER,
    IMPLIED_SETTINGS,
    SPACED_SCHEDULERS,
    InferenceConfig,
    get_video_settings,
    select_options,
)
from demo_t2v.inference.jobs import Job, join_motion_options

RECORD_VERSION: Final = 7
"""The version of new records. Raise it for a fix that changes videos, and extend `upgrades`."""
DEMO_FAMILY: Final = "DEMO"
OTHER_FAMILY: Final = "Wan or LTX"
ENCODING: Final = "encoding"
"""The setting that names the encoding of a benchmark's videos. Other videos do not have it."""
LORA_SCALING: Final = "lora_scaling"
"""The setting that identifies the ranks and alphas in the LoRAs' `adapter_config.json` files."""
SETTINGS: Final = (
    *select_options(lambda option: option.shapes_video),
    *("lora_strength", "cache_interval", "image"),
)
"""The options that affect a video."""
SUBSTITUTES: Final = ("substitute", "substitute_motion")
COMPARED_SETTINGS: Final = (
    "model",
    *(key for key in SETTINGS if key not in ("seed", "flow_shift")),
    *(LORA_SCALING, "speed_calibration", *SUBSTITUTES, "flow_shift"),
)
"""What distinguishes videos of one prompt and seed. A cause precedes the values that follow it."""
SEPARATE_SCALES: Final = ("content_guidance_scale", "motion_guidance_scale")
_OWN_SETTINGS: Final = ("negative_prompt", "image", "image_hash", "flow_shift", *SUBSTITUTES)


class VideoRecord(TypedDict, total=False):
    """One line of a manifest. The record of a requested video lacks the fields about its file.

    The first fields are those of `Job`. A manifest that another tool wrote may lack any field.
    """

    id: str
    prompt: str
    repeat: int
    seed: int
    motion: str
    negative_prompt: str
    row_seed: int
    speed: str
    image: str
    image_hash: str
    size: Annotated[list[int], Field(min_length=2, max_length=2)]
    flow_shift: float
    substitute: str
    substitute_motion: str
    file: str
    sha256: str
    seconds: float
    device: str
    model: str
    model_hash: str
    family: str
    settings: dict[str, Any]
    """The command's options that affect videos. `NAME_hash` identifies the file of `NAME`."""
    settings_hash: str
    lora_experts: list[str]
    """The expert that each LoRA was applied to, if the model has experts."""
    version: int
    former_defaults: list[str]
    """The settings whose defaults have changed since the video was generated. Never stored."""


def make_record(job: Job, shared: VideoRecord) -> VideoRecord:
    """Combine a job with the fields that all videos of its command share."""
    return cast(VideoRecord, {**job.manifest_fields, **shared})


def get_effective_settings(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return a video's model and settings, in which its row's values replace the command's."""
    settings: dict[str, Any] = dict(record.get("settings", {}))
    settings |= {
        key: record[key] for key in ("model", "model_hash", *_OWN_SETTINGS) if key in record
    }
    if "motion" in record:
        settings |= {"motion_prompt": record["motion"], "motion": None}
    if "size" in record:  # follows the input image
        settings["height"], settings["width"] = record["size"]
    return settings


def identify_setting(settings: Mapping[str, Any], key: str) -> Hashable:
    """Return a value that is equal for equivalent settings, or None if the setting matches any.

    Weights and images are identified by their hashes, so their paths may differ. A setting that is
    missing has its default, because the option did not exist yet.
    """
    if _matches_any_value(settings, key):
        return None
    value = get_setting(settings, key)
    if key == "motion_prompt":
        value = join_timeline(settings.get("motion"), value)
    elif key == "guidance_scale":
        value = _get_shared_scale(settings)
    elif key in SEPARATE_SCALES and value is not None and _has_only_shared_scale(settings):
        value = None
    elif value:
        value = settings.get(f"{key}_hash") or value
    return (_freeze(value),)


def _matches_any_value(settings: Mapping[str, Any], key: str) -> bool:
    """Return True if a setting is left open, does not apply, or is compared under another key."""
    value = get_setting(settings, key)
    if key == "motion":  # compared as `motion_prompt`
        return True
    if key == "timestep_spacing":
        return settings.get("scheduler") not in SPACED_SCHEDULERS
    if key in IMPLIED_SETTINGS:
        return bool(value == CHOSEN_BY_PLANNER)
    return (key, value) in (("dtype", "auto"), (LORA_SCALING, None))


def _get_shared_scale(settings: Mapping[str, Any]) -> Any:
    """Return the guidance scale as `make_guidance` uses it: any scale below 1 means 1."""
    scale = get_setting(settings, "guidance_scale")
    return max(scale, 1.0) if isinstance(scale, int | float) else scale


def _has_only_shared_scale(settings: Mapping[str, Any]) -> bool:
    """Return True if the content and motion scales merely repeat the guidance scale.

    As soon as the two prompts are guided differently, even a repeated scale can have an effect: it
    replaces the lower default of Wan 2.2's second expert.
    """
    shared = _get_shared_scale(settings)
    if any(settings.get(key) not in (None, shared) for key in SEPARATE_SCALES):
        return False
    content = identify_setting(settings, "content_guidance_interval")
    return content == identify_setting(settings, "motion_guidance_interval")


def find_differences(
    first: Mapping[str, Any], second: Mapping[str, Any], keys: Sequence[str] = COMPARED_SETTINGS
) -> list[str]:
    """Return the `keys` in which two results of `get_effective_settings` differ."""
    unequal = {  # few settings differ, and identifying all of them would be slow
        "motion_prompt" if key == "motion" else key.removesuffix("_hash")
        for key in first.keys() | second.keys()
        if first.get(key) != second.get(key)
    }
    pairs = (
        (key, {identify_setting(first, key), identify_setting(second, key)})
        for key in keys
        if key in unequal
    )
    return [key for key, values in pairs if len(values - {None}) > 1]


def is_same_video(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Return True if two records describe the same job, settings and record version."""
    if any(first.get(key) != second.get(key) for key in ("id", "prompt", "seed", "version")):
        return False
    return not find_differences(get_effective_settings(first), get_effective_settings(second))


def get_setting(settings: Mapping[str, Any], key: str) -> Any:
    """Return a setting, or its default if the record predates the option."""
    return settings.get(key, _get_defaults().get(key))


def normalize_text(text: str) -> str:
    """Normalize the line breaks of a prompt, which depend on where its file was checked out."""
    return text.replace("\r\n", "\n")


@cache
def _get_defaults() -> Mapping[str, Any]:
    return {**IMPLIED_SETTINGS, **get_video_settings(InferenceConfig())}


def join_timeline(entries: Any, text: Any) -> Any:
    """Return one spelling for a timeline, whether it was given as entries, JSON or plain text."""
    with suppress(TypeError, ValueError, LookupError):  # not a list of entries
        text = join_motion_options(entries, text)
        if isinstance(parts := json.loads(text), list):
            return "; ".join(parts)
    return text


def _freeze(value: Any) -> Hashable:
    if isinstance(value, list | tuple):
        return tuple(map(_freeze, value))
    if isinstance(value, str):
        return normalize_text(value)
    return value if isinstance(value, Hashable) else repr(value)
