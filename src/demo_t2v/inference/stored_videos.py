"""Find the videos that a column of a comparison needs in the folders of the other columns.

A column's folder is named after its label, which changes if an axis is added or a run is extended.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from demo_t2v.config.inference import CHOSEN_BY_PLANNER, IMPLIED_SETTINGS
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.outputs import MANIFEST, OutputFolder
from demo_t2v.inference.planning import Plan, PlannedVideo
from demo_t2v.inference.records import (
    COMPARED_SETTINGS,
    ENCODING,
    VideoRecord,
    identify_setting,
    normalize_text,
)
from demo_t2v.inference.request import Request
from demo_t2v.inference.upgrades import get_applied_settings, was_corrected
from demo_t2v.weights.former_exports import find_export_fingerprint


@dataclass(frozen=True)
class StoredVideo:
    """A video in a column's folder."""

    folder: OutputFolder
    record: VideoRecord

    @property
    def path(self) -> Path:
        return self.folder.path / self.record["file"]

    def is_intact(self) -> bool:
        """Return True if the file is still the one that was generated."""
        with suppress(OSError):
            return self.folder.hash_file(self.record["file"]) == self.record.get("sha256")
        return False


def _read_records(folder: OutputFolder) -> dict[str, VideoRecord]:
    """Return the records of a folder's videos, without those that were moved or deleted."""
    files = folder.list_files()
    return {name: record for name, record in folder.read_records().items() if name in files}


@dataclass
class StoredVideos:
    """The videos of all columns that were ever generated in the folder `out`."""

    out: Path

    @cached_property
    def columns(self) -> dict[OutputFolder, dict[str, VideoRecord]]:
        """The records of each column's videos, by file name."""
        folders = (OutputFolder(file.parent) for file in sorted(self.out.glob(f"*/{MANIFEST}")))
        return {folder: _read_records(folder) for folder in folders}

    def __iter__(self) -> Iterator[StoredVideo]:
        for folder, records in self.columns.items():
            yield from (StoredVideo(folder, r) for r in records.values() if "settings" in r)

    def reuse(self, request: Request, plan: Plan) -> tuple[Plan, dict[str, StoredVideo]]:
        """Return a plan that generates no stored video, and the videos to copy by new file name."""
        if plan.marker:  # `--overwrite`
            return plan, {}
        videos, copies = dict(plan.videos), {}
        rows = {
            job: self._by_row.get(_identify_row(request.make_record(job)), [])
            for job in plan.missing
        }
        hashes = {video.record.get("model_hash") for row in rows.values() for video in row}
        former = find_export_fingerprint(request.model, hashes) if hashes else None
        for job, row in rows.items():
            candidates = (_rename_model(video, former, request) for video in row)
            matches = (video for video in candidates if _is_video_of(video.record, request, job))
            if found := next(filter(StoredVideo.is_intact, matches), None):
                videos[job] = PlannedVideo(videos[job].file, "keep")
                copies[videos[job].file] = replace(found, record=_adopt(found.record, request, job))
        return replace(plan, videos=videos), copies

    @cached_property
    def _by_row(self) -> dict[Hashable, list[StoredVideo]]:
        videos = defaultdict(list)
        for video in self:
            videos[_identify_row(video.record)].append(video)
        return videos


def _identify_row(record: VideoRecord) -> Hashable:
    prompt = normalize_text(record.get("prompt", ""))
    return record.get("id"), prompt, record.get("repeat"), record.get("seed")


def _rename_model(video: StoredVideo, former: str | None, request: Request) -> StoredVideo:
    """Give a video the requested model's hash if it has that model's `former` hash."""
    if former is None or video.record.get("model_hash") != former:
        return video
    return replace(video, record=video.record | {"model_hash": request.shared["model_hash"]})


def _adopt(record: VideoRecord, request: Request, job: Job) -> VideoRecord:
    """Return a stored video's record with the job's names for its weights and images."""
    adopted, stored = request.make_record(job), record["settings"]
    chosen = {key: stored[key] for key in ("dtype", *IMPLIED_SETTINGS) if key in stored}
    adopted["settings"] = adopted["settings"] | chosen
    for key in ("file", "sha256", "seconds", "device"):
        if key in record:
            adopted[key] = record[key]
    return adopted


def _is_video_of(record: VideoRecord, request: Request, job: Job) -> bool:
    """Return True if a video of the job's row has its weights and settings.

    This is stricter than the match within a column's own folder, where an automatic setting matches
    any value. Otherwise, the columns that compare such values would all get the same video.
    """
    if "former_defaults" in record or was_corrected(record, request, job):
        return False
    stored, wanted = (get_applied_settings(r, request) for r in (record, request.make_record(job)))
    config, model = request.config, request.model
    if config.dtype == "auto" and config.engine == "local":  # Ray's actors choose their own
        _, wanted["dtype"] = model.resolve_device(config.device, config.dtype)
    planned = {key for key in IMPLIED_SETTINGS if stored.get(key) == CHOSEN_BY_PLANNER}
    keys = {*COMPARED_SETTINGS, ENCODING} - (planned - request.given.model_fields_set)
    # The file names of Wan and LTX weights can select an expert or a schedule.
    names = () if model.is_demo else ("lora", *model.single_files)
    has_same_names = all(stored.get(key) == wanted.get(key) for key in names)
    return has_same_names and all(
        identify_setting(stored, key) == identify_setting(wanted, key) for key in keys
    )
