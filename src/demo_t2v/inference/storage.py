"""An output folder on any fsspec file system, such as an S3 bucket."""

from __future__ import annotations

import tempfile
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import Any, Final, Self

import fsspec

from demo_t2v.core.atomic_io import FRAME_PATTERN, file_lock, hash_path
from demo_t2v.core.errors import UserError
from demo_t2v.inference.manifest import MANIFEST
from demo_t2v.inference.outputs import OutputFolder

MANIFEST_UPLOAD_INTERVAL: Final = 60.0
"""Seconds between manifest uploads."""


@dataclass
class _UploadState:
    """The upload state of the manifest."""

    complete: bool = True
    """Whether the remote manifest contains all records from this process."""
    time: float = -inf
    """The `time.monotonic` timestamp of the last upload."""


@dataclass(frozen=True)
class RemoteFolder(OutputFolder):
    """An output folder on a remote file system, with a local staging folder.

    Videos are written to the staging folder `path` and then uploaded to `root` on the file system
    `files`. Buckets do not support appending, so the manifest is kept in `path` and uploaded in
    full once a minute and when `finish` is called. For that reason, only one process of a run may
    call `append_record`. Each upload preserves the records that other runs have written to the same
    folder.
    """

    url: str = ""
    root: str = ""
    files: Any = None
    local: Any = None
    """The `TemporaryDirectory` for `path`, deleted when this object is garbage-collected."""
    sent: _UploadState = field(default_factory=_UploadState)
    keeps_backups = False  # a bucket can move a video only by copying it

    @classmethod
    def open(cls, location: str, model: str, settings: Mapping[str, Any], model_hash: str) -> Self:
        """Open the folder at a URL. Raises UserError if the URL's protocol is not available."""
        try:
            files, root = fsspec.core.url_to_fs(location)
        except (ValueError, ImportError) as error:  # unknown protocol or missing backend
            raise UserError(f"Cannot write to {location} ({error}).") from None
        local = tempfile.TemporaryDirectory(prefix="demo-t2v-")
        url = location.rstrip("/")
        return cls(
            Path(local.name),
            model,
            settings,
            model_hash,
            url=url,
            root=root,
            files=files,
            local=local,
        )

    def get_display_path(self, file: Path) -> str:
        return f"{self.url}/{file.name}"

    def _describe_backup(self) -> str:
        return (
            f"The existing files in {self.url} will be replaced. To keep them, stop this command "
            "and copy them elsewhere."
        )

    def _fetch_manifest(self) -> None:
        """Merge the remote manifest into the local copy, keeping local-only records at the end."""
        manifest = self.path / MANIFEST
        self.files.invalidate_cache()  # other commands may have changed the bucket
        # A crash can leave the manifest under its temporary name.
        for remote in (self._get_remote_path(manifest), self._get_temporary_path(manifest)):
            if self.files.exists(remote):
                remote_lines = self.files.cat_file(remote).splitlines()
                local_lines = manifest.read_bytes().splitlines() if manifest.exists() else []
                unsent = Counter(local_lines) - Counter(remote_lines)
                lines = [*remote_lines, *unsent.elements()]
                manifest.write_bytes(b"".join(line + b"\n" for line in lines))
                break

    def prepare(self) -> None:
        super().prepare()
        self.files.makedirs(self.root, exist_ok=True)

    def append_record(self, entry: Mapping[str, Any]) -> None:
        super().append_record(entry)
        self.sent.complete = False
        if time.monotonic() - self.sent.time > MANIFEST_UPLOAD_INTERVAL:
            self.finish()

    def finish(self) -> None:
        if self.sent.complete:
            return
        manifest = self.path / MANIFEST
        lock = self._get_remote_path(manifest.with_name(f".{MANIFEST}.lock"))
        with file_lock(
            lambda token: self._create_exclusive(lock, token),
            lambda: self.files.cat_file(lock),
            lambda: self.files.rm_file(lock),
            patience=MANIFEST_UPLOAD_INTERVAL,
        ):
            self._fetch_manifest()
            self._move(manifest, manifest)
        self.sent.complete = True
        self.sent.time = time.monotonic()

    def _list_files(self) -> set[str]:
        self.files.invalidate_cache()
        try:
            return {Path(name).name for name in self.files.ls(self.root, detail=False)}
        except FileNotFoundError:
            return set()

    def _exists(self, file: Path) -> bool:
        return bool(self.files.exists(self._get_remote_path(file)))

    def _hash_file(self, file: Path) -> str:
        with tempfile.TemporaryDirectory() as scratch:
            copy = Path(scratch) / file.name
            remote = self._get_remote_path(file)
            self.files.get(remote, str(copy), recursive=self.files.isdir(remote))
            return hash_path(copy, FRAME_PATTERN)

    def _move(self, source: Path, file: Path) -> None:
        """Upload a file or folder. A file is uploaded under a temporary name and then renamed."""
        remote = self._get_remote_path(file)
        if source.is_dir():
            for frame in self.files.glob(f"{remote}/{FRAME_PATTERN}"):
                self.files.rm_file(frame)
            self.files.put(f"{source}/", remote, recursive=True)
            return
        copy = self._get_temporary_path(file)
        self.files.put_file(str(source), copy)
        with suppress(OSError):
            self.files.mv(copy, remote)
        if self.files.exists(copy):  # `mv` does not overwrite on every file system
            self.files.rm_file(remote)
            self.files.mv(copy, remote)

    def _move_if_absent(self, source: Path, file: Path) -> bool:
        name = self._get_remote_path(file)
        if source.is_dir():
            self.files.makedirs(name, exist_ok=True)
            name += f"/{min(source.iterdir()).name}"
        try:
            self._create_exclusive(name, b"")
        except FileExistsError:
            return False
        self._move(source, file)
        return True

    def _create_exclusive(self, name: str, content: bytes) -> None:
        """Create a remote file, or raise FileExistsError if the file already exists."""
        try:
            with self.files.open(name, "xb") as stream:
                stream.write(content)
        except (NotImplementedError, ValueError):  # the backend has no exclusive create
            if self.files.exists(name):
                raise FileExistsError(name) from None
            self.files.pipe_file(name, content)

    def _get_temporary_path(self, file: Path) -> str:
        return self._get_remote_path(file.with_name(f".{file.name}.partial"))

    def _get_remote_path(self, file: Path) -> str:
        return f"{self.root}/{file.name}"
