"""Plan the folders of a comparison's columns, given the videos of earlier commands.

A row without an ID gets its seed from its position, and keeps its videos when it moves. All columns
must therefore generate such a row under the ID that it had before.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from demo_t2v.inference.jobs import Job, derive_video_seed
from demo_t2v.inference.outputs import MANIFEST, OutputFolder
from demo_t2v.inference.planning import Plan, find_stored_ids, name_marker, plan_videos
from demo_t2v.inference.records import (
    VideoRecord,
    find_differences,
    get_effective_settings,
    normalize_text,
)
from demo_t2v.inference.request import Request


def find_former_ids(
    requests: Sequence[Request], folders: Sequence[OutputFolder], out: Path
) -> dict[int, str]:
    """Return the ID under which the comparison in `out` has each numbered job, by its position."""
    jobs = requests[0].jobs
    numbered = [position for position, job in enumerate(jobs) if job.is_numbered]
    if not numbered:
        return {}
    ids: dict[int, str] = {}
    taken: set[Job] = set()  # identical rows must not end up with one ID
    for request, records in _iter_stored_videos(requests, folders, out):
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
    requests: Sequence[Request], folders: Sequence[OutputFolder], out: Path
) -> Iterator[tuple[Request, dict[str, VideoRecord]]]:
    """Yield the videos that each column can reuse, and then those of all columns so far."""
    for request, folder in zip(requests, folders, strict=True):
        records = _read_records(folder).items()
        yield request, {name: r for name, r in records if not _has_other_settings(r, request)}
    for manifest in sorted(out.glob(f"*/{MANIFEST}")):
        yield requests[0], _read_records(OutputFolder(manifest.parent))


def _read_records(folder: OutputFolder) -> dict[str, VideoRecord]:
    files = folder.list_files()
    return {name: record for name, record in folder.read_records().items() if name in files}


def plan_column(
    request: Request, folder: OutputFolder, former_ids: Mapping[int, str], overwrite: bool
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

    def is_outdated(record: VideoRecord) -> bool:
        if "settings" not in record:  # another tool's video
            return False
        prompt, repeat = normalize_text(record.get("prompt", "")), record.get("repeat")
        is_superseded = any((prompt, repeat, name) in rows for name in (None, record.get("id")))
        return is_superseded or _has_other_settings(record, request)

    jobs = [
        _assign_id(job, former_ids.get(position, job.id), request.config.seed)
        for position, job in enumerate(request.jobs)
    ]
    plan = plan_videos(
        replace(request, jobs=jobs),
        folder,
        overwrite and not is_resumed,
        allow_variants=True,
        is_outdated=is_outdated,
    )
    return replace(plan, marker=marker if overwrite or is_resumed else "")


def _assign_id(job: Job, name: str, base_seed: int) -> Job:
    """Give a job a fixed ID, and the seed of that ID if the job's seed is derived."""
    seed = job.seed
    if job.row_seed is None and seed == derive_video_seed(base_seed, job.id, job.repeat):
        seed = derive_video_seed(base_seed, name, job.repeat)
    return replace(job, id=name, seed=seed, is_numbered=False)


def _has_other_settings(record: VideoRecord, request: Request) -> bool:
    """Return True if the command that generated a video had other weights or options."""
    command = {key: value for key, value in record.items() if key in request.shared}
    recorded, wanted = get_effective_settings(command), get_effective_settings(request.shared)
    has_other_seed = "row_seed" not in record and recorded.get("seed") != wanted["seed"]
    return has_other_seed or bool(find_differences(recorded, wanted))
