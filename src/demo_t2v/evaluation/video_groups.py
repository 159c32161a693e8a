"""Group videos by the model and the settings that generated them, so that no score mixes these."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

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
_OPEN_KEYS: Final = (LORA_SCALING, "vae_tiling", "fp8")
"""The settings that a record can leave open, so that it matches any value."""
_EXACT_KEYS: Final = tuple(key for key in _KEYS if key not in _OPEN_KEYS)
_UNRECORDED: Final = "not in a manifest"


@dataclass(frozen=True)
class VideoGroup:
    """Videos of one model and one set of settings."""

    label: str
    """What distinguishes the group from the others, such as `guidance 3`. Empty if it is alone."""
    videos: Sequence[VideoSource]


class _Group(NamedTuple):
    variants: list[_Settings]
    """The videos' settings, which differ only in what they leave open."""
    videos: list[VideoSource]


def group_videos(videos: Iterable[VideoSource]) -> list[VideoGroup]:
    """Group videos by the options of their commands. The values of a prompt's row form no group.

    Videos that `generate` did not record form the last group, because their origin is unknown.
    """
    groups: list[_Group] = []
    candidates: dict[Hashable, list[_Group]] = defaultdict(list)
    members: dict[str, list[VideoSource]] = {}
    unrecorded: list[VideoSource] = []
    for video in videos:
        if not video.is_generated:
            unrecorded.append(video)
            continue
        command = {key: video.record.get(key) for key in ("model", "model_hash")}
        command["settings"] = {**video.record["settings"], "seed": 0}
        if (text := json.dumps(command)) not in members:  # few commands are distinct
            settings = _read_settings(command)
            similar = candidates[tuple(identify_setting(settings, key) for key in _EXACT_KEYS)]
            group = next((g for g in similar if _is_compatible(settings, g.variants)), None)
            if group is None:
                groups.append(group := _Group([], []))
                similar.append(group)
            if all(_list_open_values(settings) != _list_open_values(v) for v in group.variants):
                group.variants.append(settings)
            members[text] = group.videos
        members[text].append(video)
    labels = _label_groups([group.variants[0] for group in groups])
    found = [VideoGroup(label, group.videos) for label, group in zip(labels, groups, strict=True)]
    return [*found, VideoGroup(_UNRECORDED if found else "", unrecorded)] if unrecorded else found


def _read_settings(command: Mapping[str, Any]) -> _Settings:
    """Return a command's model and settings, with defaults for the missing or invalid ones."""
    settings = {key: get_setting({}, key) for key in SETTINGS} | read_video_settings(command)
    settings["motion_prompt"] = join_timeline(settings.pop("motion"), settings["motion_prompt"])
    settings |= {key: command["settings"].get(key) for key in _FILE_HASHES}
    return settings | {key: command[key] for key in ("model", "model_hash")}


def _list_open_values(settings: _Settings) -> list[Hashable]:
    return [identify_setting(settings, key) for key in _OPEN_KEYS]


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
