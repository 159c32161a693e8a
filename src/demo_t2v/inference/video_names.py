"""The file names that a video may have in an output folder."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any, Final

from demo_t2v.config.inference import get_flag, get_inference_options
from demo_t2v.core.file_names import compute_short_hash, slugify
from demo_t2v.inference.records import (
    LORA_SCALING,
    SUBSTITUTES,
    VideoRecord,
    find_differences,
    get_effective_settings,
    get_setting,
)

_ID_LENGTH: Final = 40
_SLUG_LENGTH: Final = 60
_MAX_STEM_LENGTH: Final = 135  # encrypted file systems allow only 143 bytes per name
_OFF_IF_NONE: Final = ("lora", "motion_word", "image", "cache", "motion", "motion_prompt")


def make_file_name(name: str, prompt: str, repeat: int, format: str) -> str:  # noqa: A002
    """Return a file name that is valid on every file system. For `png`, it names a folder."""
    return f"{slugify(name, _ID_LENGTH)}-{slugify(prompt, _SLUG_LENGTH)}-{repeat}" + (
        "" if format == "png" else f".{format}"
    )


def iter_file_names(
    video: VideoRecord, get_holder: Callable[[str], VideoRecord | None]
) -> Iterator[str]:
    """Yield the names to try for a video, without end.

    Each name appends what distinguishes the video from the holder of the previous name. If nothing
    does, or the name gets too long, a hash is used.
    """
    name = make_file_name(
        video["id"], video["prompt"], video["repeat"], video["settings"]["format"]
    )
    base, dot, extension = name.partition(".")
    stem = base
    while len(stem) <= _MAX_STEM_LENGTH:
        yield stem + dot + extension
        holder = get_holder(stem + dot + extension)
        suffix = _describe_difference(video, holder) if holder else ""
        if not suffix or suffix in stem.removeprefix(base):
            break
        stem += f"-{suffix}"
    fields = {key: video.get(key) for key in ("id", "prompt", "seed")}
    digest = compute_short_hash(json.dumps([fields, get_effective_settings(video)], sort_keys=True))
    for number in count():
        yield f"{base}-{digest}{f'-{number}' if number else ''}{dot}{extension}"


def _format_option(key: str, value: Any) -> str:
    """Describe an option's value for a file name, as in `steps-4` or `no-lora`."""
    option = get_flag(key).removeprefix("--") if key in get_inference_options() else key
    if value is None:
        return f"no-{option}" if key in _OFF_IF_NONE else f"default-{option}"
    if value is False or value == "":
        return f"no-{option}"
    if key == "lora_strength":  # a slug would drop the sign
        value = re.sub(r"(?<!e)-", "minus-", str(value))
    return option if value is True else f"{option}-{value}"


def _describe_difference(video: VideoRecord, holder: VideoRecord) -> str:
    if (holder.get("id"), holder.get("prompt")) != (video["id"], video["prompt"]):
        return compute_short_hash(f"{video['id']}/{video['prompt']}")[:8]
    settings = get_effective_settings(video)
    keys = find_differences(get_effective_settings(holder), settings)
    given = _get_given_seed(video)
    if holder.get("seed") != video["seed"] and (_get_given_seed(holder) != given or not keys):
        return f"seed-{video['seed'] if video['seed'] == given + video['repeat'] else given}"
    # The other settings may only follow from the first of these.
    keys = next(
        ([key] for key in keys if key in ("model", "lora", "cache", "image", "speed")), keys
    )
    labels = [
        "as-typed"
        if key in SUBSTITUTES and not settings.get(key)
        else _format_option(key, get_setting(settings, key))
        for key in keys
        if key not in (LORA_SCALING, "speed_calibration")
    ]
    return slugify(" ".join(labels[:3]), _SLUG_LENGTH) if labels else ""


def _get_given_seed(record: VideoRecord) -> int:
    """Return the seed of the video's row or command."""
    seed: int = record.get(
        "row_seed", record.get("settings", {}).get("seed", record.get("seed", 0))
    )
    return seed
