"""Plan the folders of a comparison's columns, given the videos of earlier commands.

A row without an ID gets its seed from its position, and keeps its videos when it moves. All columns
must therefore generate such a row under the ID that it had before, which no other row may get.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, count
from typing import cast

from demo_t2v.inference.jobs import Job, derive_video_seed
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.planning import Plan, find_stored_ids, name_marker, plan_videos
from demo_t2v.inference.records import VideoRecord, find_differences, normalize_text
from demo_t2v.inference.request import Request
from demo_t2v.inference.stored_videos import StoredVideos
from demo_t2v.inference.upgrades import get_applied_settings, had_other_experts


def choose_ids(
    requests: Sequence[Request], folders: Sequence[OutputFolder], stored: StoredVideos
) -> dict[int, str]:
    """Return the ID of each numbered job by its position, so that new rows get unused seeds."""
    jobs, base_seed = requests[0].jobs, requests[0].config.seed
    ids = _find_former_ids(requests, folders, stored)
    holders = _list_stored_prompts(requests, folders, stored)
    named = {(job.id, job.repeat): job for job in jobs if not job.is_numbered}
    for position, name in [*ids.items()]:
        # A new row's own ID cannot change, so the numbered row has to give up its seed.
        other = named.get(key := (name, jobs[position].repeat))
        if other and other.row_seed is None and normalize_text(other.prompt) not in holders[key]:
            del ids[position]
    seeded = [position for position, job in enumerate(jobs) if _has_derived_seed(job, base_seed)]
    taken = {(ids[position], jobs[position].repeat) for position in seeded if position in ids}
    taken.update(named)
    row_ids = {jobs[position].id: name for position, name in ids.items()}
    current = {job.id for job in jobs}
    unused = (name for name in map(str, count(1)) if name not in current)
    for position in seeded:
        job = jobs[position]
        if position in ids or not job.is_numbered:
            continue
        for name in chain([row_ids.get(job.id, job.id)], unused):
            key = name, job.repeat
            if key not in taken and holders[key] <= {normalize_text(job.prompt)}:
                break
        ids[position] = row_ids[job.id] = name
        taken.add(key)
    return ids


def _list_stored_prompts(
    requests: Sequence[Request], folders: Sequence[OutputFolder], stored: StoredVideos
) -> defaultdict[tuple[str, int], set[str]]:
    """Map each ID and repeat to the prompts that keep its seed, also if their rows were removed."""
    requested = dict(zip(folders, requests, strict=True))
    prompts = defaultdict(set)
    for video in stored:
        record, request = video.record, requested.get(video.folder)
        key = record.get("id", ""), record.get("repeat", 0)
        is_derived = record.get("seed") == derive_video_seed(
            record["settings"].get("seed", 0), *key
        )
        if is_derived and not (request and _has_other_settings(record, request)):
            prompts[key].add(normalize_text(record.get("prompt", "")))
    return prompts


def _find_former_ids(
    requests: Sequence[Request], folders: Sequence[OutputFolder], stored: StoredVideos
) -> dict[int, str]:
    """Return the ID under which the comparison has each numbered job, by its position."""
    jobs = requests[0].jobs
    numbered = [position for position, job in enumerate(jobs) if job.is_numbered]
    if not numbered:
        return {}
    ids: dict[int, str] = {}
    taken: set[Job] = set()  # identical rows must not end up with one ID
    for request, records in _iter_stored_videos(requests, folders, stored):
        found = find_stored_ids(request, records)
        for position in numbered:
            name = found.get(request.jobs[position])
            if name is None or position in ids:
                continue
            if (job := replace(jobs[position], id=name, seed=0)) not in taken:
                taken.add(job)
                ids[position] = name
        if len(ids) == len(numbered):
            break
    return ids


def _iter_stored_videos(
    requests: Sequence[Request], folders: Sequence[OutputFolder], stored: StoredVideos
) -> Iterator[tuple[Request, dict[str, VideoRecord]]]:
    """Yield the videos that each column can reuse, and then those of all columns so far."""
    for request, folder in zip(requests, folders, strict=True):
        records = stored.columns.get(folder, {}).items()
        yield request, {name: r for name, r in records if not _has_other_settings(r, request)}
    for records_of_column in stored.columns.values():
        yield requests[0], records_of_column


def plan_column(
    request: Request, folder: OutputFolder, ids: Mapping[int, str], overwrite: bool
) -> Plan:
    """Plan a column, whose folder keeps no video with other weights or settings.

    The videos of prompts that are no longer requested stay, if they have the current settings.
    """
    marker = name_marker(request)
    is_resumed = folder.has_file(marker)
    # A numbered row has no lasting ID, so it supersedes all other videos of its prompt.
    rows = {
        (normalize_text(job.prompt), job.repeat, None if job.is_numbered else job.id)
        for job in request.jobs
    }
    jobs = [
        _assign_id(job, ids.get(position, job.id), request.config.seed)
        for position, job in enumerate(request.jobs)
    ]
    # `overwrite` numbers the rows again, so a removed row may have the seed of a current one.
    seeds = {job.seed for job in jobs if overwrite and _has_derived_seed(job, request.config.seed)}

    def is_outdated(record: VideoRecord) -> bool:
        if "settings" not in record:  # another tool's video
            return False
        prompt, repeat = normalize_text(record.get("prompt", "")), record.get("repeat")
        is_superseded = any((prompt, repeat, name) in rows for name in (None, record.get("id")))
        return is_superseded or record.get("seed") in seeds or _has_other_settings(record, request)

    # The columns must be comparable, so the experts of an earlier release are not kept.
    records = folder.read_records().values() if request.model.loras else ()
    plan = plan_videos(
        replace(request, jobs=jobs),
        folder,
        overwrite and not is_resumed,
        allow_variants=True,
        is_outdated=is_outdated,
        keep_former=not any(had_other_experts(record, request) for record in records),
    )
    return replace(plan, marker=marker if overwrite or is_resumed else "")


def _assign_id(job: Job, name: str, base_seed: int) -> Job:
    """Give a job a fixed ID, and the seed of that ID if the job's seed is derived."""
    seed = job.seed
    if _has_derived_seed(job, base_seed):
        seed = derive_video_seed(base_seed, name, job.repeat)
    return replace(job, id=name, seed=seed, is_numbered=False)


def _has_derived_seed(job: Job, base_seed: int) -> bool:
    return job.row_seed is None and job.seed == derive_video_seed(base_seed, job.id, job.repeat)


def _has_other_settings(record: VideoRecord, request: Request) -> bool:
    """Return True if the command that generated a video had other weights or options."""
    command = cast(VideoRecord, {k: value for k, value in record.items() if k in request.shared})
    recorded, wanted = (get_applied_settings(each, request) for each in (command, request.shared))
    has_other_seed = "row_seed" not in record and recorded.get("seed") != wanted["seed"]
    return has_other_seed or bool(find_differences(recorded, wanted))
