"""Decide whose videos the server keeps, and save them to an ordinary output folder."""

from __future__ import annotations

import ipaddress
import logging
import shutil
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from demo_t2v.core.atomic_io import sync_tree
from demo_t2v.core.errors import UserError, summarize_error
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.temporary_files import make_unique_suffix, temporary_path
from demo_t2v.inference.grid import save_contact_sheet
from demo_t2v.inference.jobs import GeneratedVideo, Job
from demo_t2v.inference.outputs import OutputFolder, move_to_free_name
from demo_t2v.inference.planning import Plan, PlannedVideo
from demo_t2v.inference.records import make_record
from demo_t2v.inference.request import resolve_request
from demo_t2v.inference.result_writing import write_result
from demo_t2v.inference.runner import Runner
from demo_t2v.web.request import GenerationRequest
from demo_t2v.web.served_model import ServedModel
from demo_t2v.web.video_names import FIGURE_EXTENSION, name_videos

DEFAULT_FOLDER: Final = Path("outputs/web")
_PROXY_HEADERS: Final = ("forwarded", "via", "x-forwarded-", "x-real-ip")
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class SavePolicy:
    """Says where a visitor's videos are saved. By default, none are.

    Attributes:
        out: The folder for the videos of all visitors, if the user chose one.
        is_private: Whether the server is meant only for the user who started it.
    """

    out: Path | None = None
    is_private: bool = False

    def is_owner(self, headers: Mapping[str, str]) -> bool:
        """Return True if an HTTP request reached a private server without passing a proxy.

        A proxy may add no header and replace `Host`, but the browser still sends its `Origin`.
        """
        if not self.is_private or any(name.startswith(_PROXY_HEADERS) for name in headers):
            return False
        urls = (f"//{headers.get('host', '')}", headers.get("origin", "//localhost"))
        try:
            return all(is_loopback(urlsplit(url).hostname or "") for url in urls)
        except ValueError:
            return False

    def get_folder(self, is_owner: bool) -> Path | None:
        """Return the folder for a visitor's videos, or None if they are not saved."""
        return self.out or (DEFAULT_FOLDER if is_owner else None)


def is_loopback(host: str) -> bool:
    """Return True if only this machine can reach a host name or address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


@dataclass(frozen=True)
class SavedFile:
    """A file in the output folder, which the user may delete or replace at any time."""

    path: Path
    sha256: str

    @property
    def is_intact(self) -> bool:
        """True if the path still holds the content that was saved."""
        try:
            stat = self.path.stat()
            version = (stat.st_ino, stat.st_size, stat.st_mtime_ns)
            return _hash_version(self.path, version) == self.sha256
        except OSError:
            return False


@lru_cache(maxsize=4096)
def _hash_version(path: Path, _version: Hashable) -> str:
    """Hash a file once per version, because the page checks its files at every update."""
    return hash_path(path)


@dataclass
class VideoSaver:
    """Saves the files of one request. A failure is recorded in `problem` instead of raised."""

    model: ServedModel
    request: GenerationRequest
    folder: OutputFolder
    videos: dict[int, SavedFile] = field(default_factory=dict)
    """The file of each saved video, by its index among the request's videos."""
    problem: str = ""
    _planned: list[tuple[Job, Plan]] = field(default_factory=list, init=False)

    def save_videos(
        self, runner: Runner, videos: Sequence[GeneratedVideo], first_index: int
    ) -> None:
        """Save a batch of videos with their records. No existing file is replaced or moved."""
        with self._record_failure():
            self._planned = self._planned or self._plan_videos(videos[0].job.image)
            for index, video in enumerate(videos, first_index):
                job, plan = self._planned[index]
                self.folder.prepare(plan.shared["settings"])
                outcome, record = write_result(runner, replace(video, job=job), self.folder, plan)
                if outcome == "made":
                    name = record["file"]
                    stored = self.folder.read_records(name).get(name, {})
                    if stored.get("sha256") != record["sha256"]:  # not a repeated request
                        self.folder.append_record(record)
                    self.videos[index] = SavedFile(self.folder.path / name, record["sha256"])

    def save_grid(self, sheet: Path) -> SavedFile | None:
        """Save a grid's contact sheet next to its videos."""

        def copy(target: Path) -> None:
            shutil.copyfile(sheet, target)

        if self.videos:
            with self._record_failure():
                file = save_contact_sheet(self.videos[min(self.videos)].path, copy)
                return SavedFile(file, hash_path(sheet))
        return None

    def save_figure(self, figure: Path, index: int) -> SavedFile | None:
        """Save a figure under the name of the video with this index, if that video was saved."""
        if index in self.videos:
            file = self.videos[index].path.with_suffix(FIGURE_EXTENSION)
            with self._record_failure(), temporary_path(file, make_unique_suffix()) as partial:
                shutil.copyfile(figure, partial)
                sync_tree(partial)
                return SavedFile(move_to_free_name(partial, file), hash_path(figure))
        return None

    def _plan_videos(self, image: str | None) -> list[tuple[Job, Plan]]:
        """Name all videos of the request at once, including those of later batches."""
        base, weights = self.model.config, self.model.weight_settings
        videos = []
        for strength in self.request.motion_strengths:
            # The LoRA files may have changed or vanished since they were loaded.
            config = self.request.to_config(base, strength).model_copy(update={"lora": None})
            jobs = [replace(job, image=image) for job in self.request.make_jobs(base, strength)]
            request = resolve_request(config, jobs, extra_settings=weights, model=self.model.info)
            videos += [(job, request.shared) for job in request.jobs]
        records = [make_record(*video) for video in videos]
        names = name_videos(self.folder, records, self.model.info.properties.grammar)
        self.folder.check_name(max(names, key=len))
        return [
            (job, Plan(shared, {job: PlannedVideo(name, "generate")}))
            for (job, shared), name in zip(videos, names, strict=True)
        ]

    @contextmanager
    def _record_failure(self) -> Iterator[None]:
        try:
            yield
        except (OSError, UserError) as error:
            reason = error.strerror if isinstance(error, OSError) else error.problem
            self.problem = (reason or summarize_error(error)).rstrip(".")
            path = self.folder.path
            _log.error("A file was not saved to %s: %s.", path, self.problem, extra={"each": True})
