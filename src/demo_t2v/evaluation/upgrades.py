"""Read the result files of earlier releases.

| Release | Sampled clips | Pauses in whole videos | Default flow estimator |
|---|---|---|---|
| 0.7 | Follow pauses and mirroring | Ignored | 1, not recorded |
| 0.8 | Include an animation's final pause | Restored in all files | 2 |
| 0.9 | Correct for Xvid, cut files and NTSC rates | Restored in animations | 2 |
| 0.10 | Follow timestamps of which a few overlap | Restored in animations | 2 |

Before 0.29, whole videos were read a level too dark, and mp4 files had shifted colors. Up to
0.31, the flow estimator had version 2.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, Final, Protocol

from demo_t2v.core.errors import NewerFormatError
from demo_t2v.data.file_types import ALL_VIDEO_EXTENSIONS
from demo_t2v.evaluation.extractors import DEFAULT_FLOW, FLOW_VERSION_KEY
from demo_t2v.evaluation.frame_stream import ANIMATION_EXTENSIONS

FORMAT: Final = 3
"""Version of the JSON format of results and synthetic scores."""
READER_KEY: Final = "frame reader"
READER_RELEASE: Final = "0.29"
"""The last release that changed the frames that are read from a video, recorded in `versions`."""
OVERLAPS_KEY: Final = "timestamp repair"
"""A key of `versions` that exists only if a sampled video had a few overlapping timestamps."""
_OLD_FLOW_FAULTS: Final = {
    1: "counts flicker as motion",
    2: "counts blotches as motion",
    3: "drops the motion of fast or deforming objects",
}
"""The fault of each former version of the default flow estimator."""
# Formats 1 and 2 have the following details only as text.
_MISSING_OPTION: Final = re.compile(r"This metric requires .*? (--[a-z0-9-]+)")
_RETRY_NOTE: Final = re.compile(r"generated ([\d,]+) of .* in float32 after an overflow")
_OPTION_START: Final = re.compile(r", (\w+)=")
_OPTIONS_AFTER_NEGATIVE_PROMPT: Final = (
    *("motion_prompt", "motion", "motion_crossfade", "motion_strength", "speed", "num_frames"),
    *("window_frames", "window_stride", "height", "width", "fps", "format", "cache", "dtype"),
    *("transformer", "transformer_2", "lora_expert", "timestep_spacing", "vae_tiling", "fp8"),
    *("lora_strength", "cache_interval", "image"),
)


def upgrade_results(file: Path, tree: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of a result or score file in today's format. The file is not changed.

    Raises NewerFormatError if a newer release wrote the file. For invalid content, the error can be
    AttributeError, KeyError or TypeError.
    """
    version = tree.get("format", 1)
    if version > FORMAT:
        raise NewerFormatError(file, version, FORMAT)
    upgraded = {**tree, "format": FORMAT}
    if version == 1 and tree.get("folder"):  # relative to the working directory, not to the file
        upgraded["folder"] = str(Path.cwd() / tree["folder"])
    flow_version = 0
    upgraded["metrics"] = metrics = [dict(metric) for metric in tree.get("metrics", ())]
    for metric in metrics:
        if metric["name"].endswith(f" ({DEFAULT_FLOW})"):
            metric["depends_on"] = {**metric["depends_on"]}  # reports show the keys in this order
            metric["depends_on"].setdefault(FLOW_VERSION_KEY, 1)
            flow_version = flow_version or metric["depends_on"][FLOW_VERSION_KEY]
        if version < 3 and (match := _MISSING_OPTION.match(metric.get("not_computed", ""))):
            metric["missing_option"] = match[1]
    if version < 3:
        upgraded["subject_options"] = _parse_subject_options(tree.get("subject", ""))
        retries = filter(None, map(_RETRY_NOTE.match, tree.get("notes", ())))
        upgraded["float32_retries"] = sum(int(note[1].replace(",", "")) for note in retries)
    if fault := _OLD_FLOW_FAULTS.get(flow_version):
        note = (
            f"the {DEFAULT_FLOW} metrics come from the old estimator (v{flow_version}), which "
            f"{fault}. Evaluate the videos again to compare them with new results"
        )
        upgraded["notes"] = [*tree.get("notes", ()), note]
    versions = tree.get("versions", {})
    if READER_KEY not in versions and (package := _parse_release(versions.get("demo-t2v", ""))):
        # An editable install keeps its version number when the source is updated or rolled back.
        newest = (0, 7) if flow_version == 1 else (0, 8)
        reader = newest if flow_version > 1 else max((0, 6), min(package, newest))
        upgraded["versions"] = {**versions, READER_KEY: ".".join(map(str, reader))}
    return upgraded


def _parse_subject_options(subject: str) -> dict[str, str]:
    """Parse the options in `MODEL, KEY=VALUE, ...`. Text in a prompt can resemble an option."""
    options: dict[str, str] = {}
    _, *parts = _OPTION_START.split(subject)
    current = ""
    for key, value in zip(parts[::2], parts[1::2], strict=True):
        is_in_prompt = current == "negative_prompt" and key not in _OPTIONS_AFTER_NEGATIVE_PROMPT
        if is_in_prompt or key in options:
            options[current] += f", {key}={value}"
        else:
            options[key], current = value, key
    return options


class _Results(Protocol):
    @property
    def settings(self) -> Mapping[str, Any]: ...
    @property
    def videos(self) -> Sequence[Mapping[str, Any]]: ...
    @property
    def versions(self) -> Mapping[str, str]: ...


def do_readers_differ(one: _Results, other: _Results) -> bool:
    """Return True if the frame readers of two results may read these videos differently."""
    pair = one, other
    older, newer = sorted(_parse_release(item.versions.get(READER_KEY, "")) for item in pair)
    if not older or older == newer:
        return False
    if older < (0, 29) <= newer:
        if _did_colors_change(one, other):
            return True
        if (newer := (0, 10)) == older:
            return False
    if (older, newer) == ((0, 9), (0, 10)):
        return any(OVERLAPS_KEY in item.versions for item in pair)
    if any(item.settings.get("resolution") for item in pair):
        return True  # results do not record the codecs and rates of sampled videos
    if "role" in one.settings:
        return newer >= (0, 8)  # synthetic scores record neither formats nor lengths
    if len({tuple(row.get("frames", 0) for row in item.videos) for item in pair}) == 1:
        return False  # a restored pause would have added frames
    rows = (*one.videos, *other.videos)
    extensions = {PurePosixPath(str(row.get("name"))).suffix.lower() for row in rows} - {""}
    return any(_restores_pauses(older, e) != _restores_pauses(newer, e) for e in extensions)


def _did_colors_change(one: _Results, other: _Results) -> bool:
    """Return True unless both results sampled videos of one encoding, or read only RGB formats."""
    if "role" in one.settings:
        return True  # synthetic scores record no formats
    if one.settings.get("encoding") != other.settings.get("encoding"):
        return True
    whole = (item for item in (one, other) if not item.settings.get("resolution"))
    names = (PurePosixPath(str(row.get("name"))) for item in whole for row in item.videos)
    return any(name.suffix.lower() in ALL_VIDEO_EXTENSIONS - {".gif"} for name in names)


def _parse_release(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", text)[:2]))


def _restores_pauses(release: tuple[int, ...], extension: str) -> bool:
    return release >= (0, 8) if extension in ANIMATION_EXTENSIONS else release == (0, 8)
