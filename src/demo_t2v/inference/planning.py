"""Decide what to do for each requested video, given what its output folder holds.

A stored video belongs to a job if it has the job's prompt, seed, format and row. Then:

| The stored video | Without `overwrite` | With `overwrite` |
|---|---|---|
| has the same settings | is kept | is replaced |
| was edited, is corrupt or has no record | is replaced | is replaced |
| has other settings | is refused | is replaced |
| has other settings, and variants are allowed | stays, next to the new one | stays, too |

Replaced videos are set aside, not deleted. If an earlier release gave other videos for the same
request, they are kept if none is missing, and otherwise count as videos with other settings.
Whatever is generated is the same as in an empty folder.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property
from itertools import zip_longest
from pathlib import Path
from typing import Any, Final, Literal

from demo_t2v.core.errors import UserError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.messages import quote_value
from demo_t2v.inference import upgrades
from demo_t2v.inference.jobs import Job, derive_video_seed, join_motion_options
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.records import (
    ENCODING,
    LORA_SCALING,
    VideoRecord,
    find_differences,
    get_effective_settings,
    get_setting,
    normalize_text,
)
from demo_t2v.inference.request import Request
from demo_t2v.inference.video_names import iter_file_names

Action = Literal["keep", "generate", "overwrite"]
"""`overwrite` replaces the file without setting it aside, and is used only for `--out FILE`."""
_MARKER_PREFIX: Final = ".overwrite-"


@dataclass(frozen=True)
class PlannedVideo:
    """The file name of a requested video, and what to do for it."""

    file: str
    action: Action


@dataclass(frozen=True)
class Plan:
    """What a command does to its output folder."""

    shared: VideoRecord
    """The fields that the records of all new videos share."""
    videos: dict[Job, PlannedVideo]
    replaced: dict[str, VideoRecord | None] = field(default_factory=dict)
    """The files to set aside before generation starts, with their records."""
    marker: str = ""
    """The hidden file that exists while this request's `--overwrite` is unfinished."""

    @cached_property
    def missing(self) -> list[Job]:
        """The jobs to generate, in order."""
        return [job for job, video in self.videos.items() if video.action != "keep"]


def plan_file(request: Request, folder: OutputFolder, name: str, overwrite: bool) -> Plan:
    """Plan to write a request's only video to the file `name`. Raises UserError if it exists."""
    if folder.has_file(name) and not overwrite:
        raise UserError(
            f"{folder.get_display_path(name)} already exists. Pass --overwrite or a different "
            "--out."
        )
    video = PlannedVideo(name, "overwrite" if overwrite else "generate")
    return Plan(request.shared, {request.jobs[0]: video})


def plan_videos(
    request: Request, folder: OutputFolder, overwrite: bool = False, allow_variants: bool = False
) -> Plan:
    """Match the requested videos with the stored ones, and name the videos to generate.

    Raises UserError if a video exists with other settings, unless one of the two options is set.
    """
    files = folder.list_files()  # list before reading the manifest, as other runs may add videos
    records = {name: record for name, record in folder.read_records().items() if name in files}
    marker = ""
    if overwrite or any(name.startswith(_MARKER_PREFIX) for name in files):
        fields = [request.shared, [job.manifest_fields for job in request.jobs]]
        marker = _MARKER_PREFIX + compute_short_hash(json.dumps(fields, sort_keys=True))
    is_resumed = marker in files
    is_intact = cache(lambda name: folder.hash_file(name) == records[name].get("sha256"))

    matcher = _Matcher(request, records)
    kept: dict[Job, _Match] = {}
    if is_resumed or not overwrite:
        kept = matcher.claim(lambda match: not match.differences and is_intact(match.file))
    if overwrite and not matcher.open_jobs:  # nothing is left to resume, so start again
        matcher, kept = _Matcher(request, records), {}
    if not overwrite:
        kept |= matcher.claim(lambda m: m.is_former_result and is_intact(m.file), every_job=True)
    replaced = matcher.claim(lambda match: match.is_same_row and not match.differences)
    if allow_variants:
        replaced |= matcher.claim(lambda match: overwrite and match.is_retrained)
    else:
        for job, match in matcher.claim(lambda match: match.is_same_row).items():
            # A command that is killed after writing a video leaves the old video's record.
            if not overwrite and not (is_resumed and not is_intact(match.file)):
                raise UserError(f"{folder.get_display_path(match.file)} {match.explain()}")
            replaced[job] = match

    plan = Plan(request.shared, {}, marker=marker if overwrite or is_resumed else "")
    plan.replaced.update({match.file: records.pop(match.file) for match in replaced.values()})
    names = {job: match.file for job, match in replaced.items() if match.keeps_name}
    records |= {name: request.make_record(job) for job, name in names.items()}
    for job in dict.fromkeys(request.jobs):
        if job in kept:
            plan.videos[job] = PlannedVideo(kept[job].file, "keep")
            continue
        record = request.make_record(job)
        free = (name for name in iter_file_names(record, records.get) if name not in records)
        name = names.get(job) or next(free)
        folder.check_name(name)
        records[name] = record
        plan.videos[job] = PlannedVideo(name, "generate")
        if name in files:
            plan.replaced.setdefault(name, None)
    return plan


@dataclass(frozen=True)
class _Match:
    """A stored video that has the prompt and seed of a job."""

    request: Request
    job: Job
    record: VideoRecord

    @property
    def file(self) -> str:
        return self.record["file"]

    @property
    def has_same_id(self) -> bool:
        return self.job.id in (name := self.record.get("id", ""), upgrades.convert_float_id(name))

    @cached_property
    def settings(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """The recorded and the requested settings."""
        wanted = self.request.make_record(self.job)
        return get_effective_settings(self.record), get_effective_settings(wanted)

    @cached_property
    def differences(self) -> list[str]:
        recorded, wanted = self.settings
        keys = find_differences(recorded, wanted)
        if ENCODING in wanted:
            keys += find_differences(recorded, wanted, [ENCODING])
        if upgrades.was_corrected(self.record, self.request, self.job):
            keys.append(upgrades.SAMPLING)
        return keys

    @property
    def is_same_row(self) -> bool:
        """Whether the job's row made the video, although the row may have moved since."""
        if self.has_same_id:
            return True
        if (
            self.job.row_seed is None
            and self.job.seed == self.request.config.seed + self.job.repeat
        ):
            return False  # a typed prompt has no row
        wanted = self.request.make_record(self.job)
        return _read_cells(self.record) == _read_cells(wanted)

    @property
    def is_former_result(self) -> bool:
        return upgrades.is_former_result(self.record, self.request, self.job, self.differences)

    @property
    def is_retrained(self) -> bool:
        """Whether only the contents of the model, LoRAs or other files have changed."""
        recorded, wanted = self.settings
        return self.is_same_row and all(
            key in (LORA_SCALING, "speed_calibration")
            or (
                f"{key}_hash" in wanted
                and _list_paths(recorded.get(key)) == _list_paths(wanted[key])
            )
            for key in self.differences
        )

    @property
    def keeps_name(self) -> bool:
        """Whether the file's name also describes the job's video."""
        is_same = (self.record.get("id"), self.record.get("repeat")) == (
            self.job.id,
            self.job.repeat,
        )
        return is_same and self.is_retrained

    def explain(self) -> str:
        """Say how the stored video differs, and how to proceed."""
        (recorded, wanted), key = self.settings, self.differences[0]
        hint = ""
        if key == upgrades.SAMPLING:
            cause = "by an earlier release, whose sampling has since been corrected"
        elif key == LORA_SCALING:
            cause = "with another `lora_alpha` or rank in the LoRA's adapter_config.json"
        else:
            if get_setting(recorded, key) == get_setting(wanted, key):
                key += "_hash"
            old, new = get_setting(recorded, key), get_setting(wanted, key)
            cause = f"with {key} {_describe_change(old, new)}"
        if self.differences == ["flow_shift"]:
            shift = recorded.get(key) or "with the value in the model's scheduler config, usually 3"
            hint = f" To keep the earlier shift, pass --flow-shift {shift}."
        remedy = f"Pass --overwrite or a different --out.{hint}"
        return f"already exists and was generated {cause}. {remedy}"


class _Matcher:
    """Assigns each stored video to at most one job."""

    def __init__(self, request: Request, records: dict[str, VideoRecord]) -> None:
        self.request = request
        self.open_jobs = dict.fromkeys(request.jobs)
        self._claimed: set[str] = set()
        self._by_seed: dict[tuple[str, int], list[VideoRecord]] = defaultdict(list)
        self._by_repeat: dict[tuple[str, int], list[VideoRecord]] = defaultdict(list)
        video_format = request.shared["settings"]["format"]
        for record in records.values():
            if record.get("settings", {}).get("format") == video_format and "seed" in record:
                prompt = normalize_text(record.get("prompt", ""))
                self._by_seed[prompt, record["seed"]].append(record)
                self._by_repeat[prompt, record.get("repeat", 0)].append(record)

    def claim(
        self, accepts: Callable[[_Match], bool], every_job: bool = False
    ) -> dict[Job, _Match]:
        """Give the open jobs the videos that `accepts`. With `every_job`, do so for all or none."""
        found: dict[Job, _Match] = {}
        taken = set(self._claimed)
        for has_moved in (False, True):  # a row that stayed in place keeps its video
            for job in [job for job in self.open_jobs if job not in found]:
                matches = (m for m in self._iter_matches(job, has_moved) if m.file not in taken)
                if match := next(filter(accepts, matches), None):
                    found[job] = match
                    taken.add(match.file)
        if every_job and len(found) < len(self.open_jobs):
            return {}
        self._claimed = taken
        self.open_jobs = {job: None for job in self.open_jobs if job not in found}
        return found

    def _iter_matches(self, job: Job, has_moved: bool) -> Iterator[_Match]:
        if has_moved and not job.is_numbered:
            return
        prompt = normalize_text(job.prompt)
        base = self.request.config.seed if job.row_seed is None else job.row_seed
        is_derived = job.seed != base + job.repeat
        for record in self._by_seed.get((prompt, job.seed), ()):
            if (match := _Match(self.request, job, record)).has_same_id != has_moved:
                yield match
        for record in self._by_repeat.get((prompt, job.repeat), ()):
            match = _Match(self.request, job, record)
            if record["seed"] == job.seed or match.has_same_id == has_moved:
                continue
            name = record.get("id", "")
            if has_moved and not (name.isdecimal() and (is_derived or job.row_seed is not None)):
                continue
            if upgrades.has_former_seed(record, job, base) or (
                has_moved
                and is_derived
                and record["seed"] == derive_video_seed(base, name, job.repeat)
            ):
                yield match


def _read_cells(record: VideoRecord) -> list[object]:
    """Return the values that a video's row of the prompt file gave it, besides the prompt."""
    settings = record["settings"]
    from_command = {
        "motion": join_motion_options(settings.get("motion"), settings.get("motion_prompt")),
        "negative_prompt": settings.get("negative_prompt"),
    }
    return [
        None if record.get(key) == from_command.get(key) else record.get(key)
        for key in ("motion", "negative_prompt", "image_hash", "row_seed")
    ]


def _list_paths(value: Any) -> Sequence[Path]:
    return [Path(str(path)).absolute() for path in (value if isinstance(value, list) else [value])]


def _describe_change(recorded: Any, requested: Any) -> str:
    """Format two values as "A, not B", shortening long ones to the part where they first differ."""
    texts = [
        quote_value(normalize_text(value) if isinstance(value, str) else value)
        for value in (recorded, requested)
    ]
    shared = next((i for i, (old, new) in enumerate(zip_longest(*texts)) if old != new), 0)
    if shared > 30 and max(map(len, texts)) > 60:
        texts = [f"{text[0]}...{text[shared - 20 :]}" for text in texts]
    return ", not ".join(text[:60] for text in texts)
