"""Decide whose videos the server keeps, and save them to an ordinary output folder."""

from __future__ import annotations

import ipaddress
import logging
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError, summarize_error
from demo_t2v.inference.grid import save_contact_sheet
from demo_t2v.inference.jobs import GeneratedVideo, Job
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.planning import plan_videos
from demo_t2v.inference.request import resolve_request
from demo_t2v.inference.result_writing import write_result
from demo_t2v.inference.runner import Runner
from demo_t2v.web.served_model import ServedModel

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


@dataclass
class VideoSaver:
    """Saves the videos of one request. A failure is recorded in `problem` instead of raised."""

    model: ServedModel
    folder: OutputFolder
    names: dict[int, str] = field(default_factory=dict)
    """The file name of each saved video, by its index among the request's videos."""
    problem: str = ""

    def save_videos(
        self,
        runner: Runner,
        config: InferenceConfig,
        jobs: Sequence[Job],
        videos: Sequence[GeneratedVideo],
        first_index: int,
    ) -> None:
        """Save the videos of `jobs` with their records. No existing file is replaced or moved."""
        with self._record_failure():
            # The LoRA files may have changed or vanished since they were loaded.
            weights: Mapping[str, Any] = self.model.weight_settings
            config = config.model_copy(update={"lora": None})
            request = resolve_request(config, jobs, extra_settings=weights, model=self.model.info)
            plan = plan_videos(request, self.folder, allow_variants=True)
            self.folder.prepare(plan.shared["settings"])
            for index, (job, video) in enumerate(zip(request.jobs, videos, strict=True)):
                # Write it even if the plan keeps a file, which may be an earlier release's video.
                outcome, record = write_result(runner, replace(video, job=job), self.folder, plan)
                if outcome == "made":
                    name = record["file"]
                    stored = self.folder.read_records(name).get(name, {})
                    if stored.get("sha256") != record["sha256"]:  # not a repeated request
                        self.folder.append_record(record)
                    self.names[first_index + index] = name

    def save_grid(self, sheet: Path) -> str:
        """Save a grid's contact sheet next to its videos, and return its name or ""."""

        def copy(target: Path) -> None:
            shutil.copyfile(sheet, target)

        if self.names:
            with self._record_failure():
                first = self.folder.path / self.names[min(self.names)]
                return save_contact_sheet(first, copy).name
        return ""

    @contextmanager
    def _record_failure(self) -> Iterator[None]:
        try:
            yield
        except (OSError, UserError) as error:
            reason = error.strerror if isinstance(error, OSError) else error.problem
            self.problem = (reason or summarize_error(error)).rstrip(".")
            path = self.folder.path
            _log.error("A video was not saved to %s: %s.", path, self.problem, extra={"each": True})
