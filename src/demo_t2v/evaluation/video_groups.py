"""Group videos by the model and the settings that generated them, so that no score mixes these."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from demo_t2v.evaluation.generation_settings import format_setting, read_video_settings
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.records import (
    LORA_SCALING,
    SETTINGS,
    find_differences,
    get_setting,
    identify_setting,
    join_timeline,
)

_Settings = Mapping[str, Any]
_FILE_HASHES: Final = (LORA_SCALING, "speed_calibration")
_KEYS: Final = (
    "model",
    # Other seeds and formats add videos by design, and the dtype follows the device.
    *(key for key in SETTINGS if key not in ("seed", "format", "dtype", "flow_shift")),
    *(*_FILE_HASHES, "flow_shift"),
)
"""What forms a group. A cause precedes the values that follow from it."""
_UNRECORDED: Final = "not in a manifest"


@dataclass(frozen=True)
class VideoGroup:
    """Videos of one model and one set of settings."""

    label: str
    """What distinguishes the group from the others, such as `guidance 3`. Empty if it is alone."""
    videos: Sequence[VideoSource]


def group_videos(videos: Iterable[VideoSource]) -> list[VideoGroup]:
    """Group videos by the options of their commands. The values of a prompt's row form no group.

    Videos that `generate` did not record form the last group, because their origin is unknown.
    """
    groups: list[tuple[list[_Settings], list[VideoSource]]] = []
    members: dict[str, list[VideoSource]] = {}
    unrecorded: list[VideoSource] = []
    for video in videos:
        if not video.is_generated:
            unrecorded.append(video)
            continue
        command = {key: video.record.get(key) for key in ("model", "model_hash", "settings")}
        if (text := json.dumps(command)) not in members:  # few commands are distinct
            settings = _read_settings(command)
            group = next((g for g in groups if _is_compatible(settings, g[0])), None)
            if group is None:
                groups.append(group := ([], []))
            group[0].append(settings)
            members[text] = group[1]
        members[text].append(video)
    labels = _label_groups([variants[0] for variants, _ in groups])
    found = [VideoGroup(label, group) for label, (_, group) in zip(labels, groups, strict=True)]
    return [*found, VideoGroup(_UNRECORDED if found else "", unrecorded)] if unrecorded else found


def _read_settings(command: Mapping[str, Any]) -> _Settings:
    """Return a command's model and settings, with defaults for the missing or invalid ones."""
    settings = {key: get_setting({}, key) for key in SETTINGS} | read_video_settings(command)
    settings["motion_prompt"] = join_timeline(settings.pop("motion"), settings["motion_prompt"])
    settings |= {key: command["settings"].get(key) for key in _FILE_HASHES}
    return settings | {key: command[key] for key in ("model", "model_hash")}


def _is_compatible(settings: _Settings, variants: Sequence[_Settings]) -> bool:
    return not any(find_differences(settings, other, _KEYS) for other in variants)


def _label_groups(groups: Sequence[_Settings]) -> list[str]:
    """Label each group with the fewest leading settings that tell the groups apart."""
    parts: list[tuple[str, ...]] = [() for _ in groups]
    for key in _KEYS:
        values = [identify_setting(settings, key) for settings in groups]
        if len({*values} - {None}) < 2 or len({*zip(parts, values, strict=True)}) == len({*parts}):
            continue
        texts = [format_setting({key: settings[key]}, key) for settings in groups]
        if len({*texts}) < len({*values}):  # the files have one name, so add their hashes
            texts = [format_setting(settings, key) for settings in groups]
        names = dict(zip(values, texts, strict=True))
        parts = [(*part, names[value]) for part, value in zip(parts, values, strict=True)]
    return [", ".join(part) for part in parts]
