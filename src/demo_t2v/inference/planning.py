"""Decide what to do for each requested video, given what its output folder holds.

A stored video belongs to a job if it has the job's prompt, seed, format and row (see
`row_identity`). Then:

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
import re
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from itertools import zip_longest
from pathlib import Path
from typing import Any, Final, Literal

from demo_t2v.core.errors import UserError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.messages import quote_value
from demo_t2v.inference import upgrades
from demo_t2v.inference.jobs import Job, derive_video_seed
from demo_t2v.inference.outputs import OutputFolder, iter_file_names
from demo_t2v.inference.records import (
    ENCODING,
    LORA_SCALING,
    VideoRecord,
    find_differences,
    get_setting,
    normalize_text,
)
from demo_t2v.inference.request import Request
from demo_t2v.inference.row_identity import list_row_ids, read_own_cells, read_used_cells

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
    request: Request,
    folder: OutputFolder,
    overwrite: bool = False,
    allow_variants: bool = False,
    is_outdated: Callable[[VideoRecord], bool] | None = None,
    keep_former: bool = True,
) -> Plan:
    """Match the requested videos with the stored ones, and name the videos to generate.

    `is_outdated` selects further videos to set aside, among those that are not reused.
    `keep_former` keeps a complete set of videos that the request gave in an earlier release.

    Raises UserError if a video exists with other settings, unless one of the two options is set.
    """
    files = folder.list_files()  # list before reading the manifest, as other runs may add videos
    records = {name: record for name, record in folder.read_records().items() if name in files}
    marker = ""
    if overwrite or any(map(is_marker, files)):
        marker = name_marker(request)
    is_resumed = marker in files
    is_intact = cache(lambda name: folder.hash_file(name) == records[name].get("sha256"))

    matcher = _Matcher(request, records)
    kept: dict[Job, _Match] = {}
    if is_resumed or not overwrite:
        kept = matcher.claim(lambda match: not match.differences and is_intact(match.file))
    if overwrite and not matcher.open_jobs:  # nothing is left to resume, so start again
        matcher, kept = _Matcher(request, records), {}
    if keep_former and not overwrite:
        kept |= matcher.claim(lambda m: m.is_former_result and is_intact(m.file), every_job=True)
    replaced = matcher.claim(lambda match: match.is_same_row and not match.differences)
    if allow_variants:
        replaced |= matcher.claim(lambda match: overwrite and match.is_retrained)
    else:
        # After rows have moved, their cells identify them better than their numbers.
        changed = matcher.claim(lambda match: match.is_same_row and match.has_same_cells)
        for job, match in (changed | matcher.claim(lambda match: match.is_same_row)).items():
            # A command that is killed after writing a video leaves the old video's record.
            if not overwrite and not (is_resumed and not is_intact(match.file)):
                raise UserError(f"{folder.get_display_path(match.file)} {match.explain()}")
            replaced[job] = match

    plan = Plan(request.shared, {}, marker=marker if overwrite or is_resumed else "")
    plan.replaced.update({match.file: records.pop(match.file) for match in replaced.values()})
    if is_outdated:
        unused = sorted(records.keys() - {match.file for match in kept.values()})
        plan.replaced.update({n: records.pop(n) for n in unused if is_outdated(records[n])})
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


def name_marker(request: Request) -> str:
    """Return the name of the file that exists while a request's `--overwrite` is unfinished."""
    fields = [request.shared, [job.manifest_fields for job in request.jobs]]
    return _MARKER_PREFIX + compute_short_hash(json.dumps(fields, sort_keys=True))


def is_marker(name: str) -> bool:
    """Return True for a file name from `name_marker`."""
    return bool(re.fullmatch(re.escape(_MARKER_PREFIX) + "[0-9a-f]{16}", name))


def find_stored_ids(request: Request, records: dict[str, VideoRecord]) -> dict[Job, str]:
    """Return the ID under which each job's row is among `records`, whatever the settings."""
    matches = _Matcher(request, records).claim(lambda m: m.is_same_row and m.has_same_cells)
    return {job: match.record.get("id", job.id) for job, match in matches.items()}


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
        return self.job.id in list_row_ids(self.record)

    @cached_property
    def settings(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """The recorded and the requested settings."""
        applied = partial(upgrades.get_applied_settings, request=self.request)
        return applied(self.record), applied(self.request.make_record(self.job))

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
    def has_same_cells(self) -> bool:
        return read_own_cells(self.record) == read_own_cells(self.request.make_record(self.job))

    @property
    def is_same_row(self) -> bool:
        """Whether the job's row made the video, although the row may have moved since."""
        return self.has_same_id or (self.has_same_cells and not self.request.is_typed(self.job))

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
        position = (self.record.get("id"), self.record.get("repeat"))
        return position == (self.job.id, self.job.repeat) and self.is_retrained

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
        video_format = request.shared["settings"]["format"]
        self._records = [
            record
            for record in records.values()
            if record.get("settings", {}).get("format") == video_format and "seed" in record
        ]
        self._get_index = cache(self._build_index)

    def claim(
        self, accepts: Callable[[_Match], bool], every_job: bool = False
    ) -> dict[Job, _Match]:
        """Give the open jobs the videos that `accepts`. With `every_job`, do so for all or none."""
        found: dict[Job, _Match] = {}
        taken = set(self._claimed)
        for has_moved in (False, True):  # a row that stayed in place keeps its video
            for job in [job for job in self.open_jobs if job not in found]:
                free = (r for r in self._iter_records(job, has_moved) if r["file"] not in taken)
                matches = (_Match(self.request, job, record) for record in free)
                if match := next(filter(accepts, matches), None):
                    found[job] = match
                    taken.add(match.file)
        if every_job and len(found) < len(self.open_jobs):
            return {}
        self._claimed = taken
        self.open_jobs = {job: None for job in self.open_jobs if job not in found}
        return found

    def _iter_records(self, job: Job, has_moved: bool) -> Iterator[VideoRecord]:
        """Yield the records that have the job's seed, or a seed that stands for it."""
        if has_moved and not job.is_numbered:
            return
        index = self._get_index(has_moved)
        for row in _identify_row(self.request.make_record(job), has_moved):
            yield from index.get((row, job.seed), ())
            if not has_moved:
                base = self.request.config.seed if job.row_seed is None else job.row_seed
                others = index.get((row, job.repeat, None), ())
                yield from (old for old in others if upgrades.has_former_seed(old, job, base))
            elif not self.request.is_typed(job):
                yield from index.get((row, job.repeat, job.row_seed), ())

    def _build_index(self, has_moved: bool) -> dict[Hashable, list[VideoRecord]]:
        index: dict[Hashable, list[VideoRecord]] = defaultdict(list)
        for record in self._records:
            name, repeat = record.get("id", ""), record.get("repeat", 0)
            base = record.get("row_seed", self.request.config.seed)
            for row in _identify_row(record, has_moved):
                index[row, record["seed"]].append(record)
                if not has_moved:
                    index[row, repeat, None].append(record)
                elif name.isdecimal() and record["seed"] == derive_video_seed(base, name, repeat):
                    index[row, repeat, record.get("row_seed")].append(record)
        return index


def _identify_row(record: VideoRecord, has_moved: bool) -> Iterable[Hashable]:
    """Return the keys of a video's row: its prompt with its ID, or with its cells if it moved."""
    keys: Sequence[Hashable] = list_row_ids(record)
    if has_moved:  # another command may give the same values as options
        cells = (read_used_cells(record), read_own_cells(record))
        keys = [each._replace(seed=None) for each in cells]  # seeds are compared separately
    return dict.fromkeys((normalize_text(record.get("prompt", "")), key) for key in keys)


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
