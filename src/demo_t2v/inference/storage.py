"""Open the location that `--out` names: a local path, or a URL of any fsspec file system."""

from __future__ import annotations

import os
import posixpath
import tempfile
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import Any, Final, Self

from demo_t2v.core.atomic_io import FRAME_PATTERN
from demo_t2v.core.errors import UserError
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.lock_files import file_lock
from demo_t2v.data.file_types import IMAGE_EXTENSIONS, VIDEO_EXTENSIONS
from demo_t2v.inference.outputs import MANIFEST, OutputFolder
from demo_t2v.inference.records import VideoRecord

MANIFEST_UPLOAD_INTERVAL: Final = 60.0
"""Seconds between manifest uploads."""


def open_folder(location: str, has_manifest: bool = True) -> OutputFolder:
    """Open the folder at a local path or at a URL such as `s3://bucket/videos`.

    Raises UserError if the URL's protocol is not available.
    """
    if "://" not in location:
        return OutputFolder(Path(location), has_manifest)
    return RemoteFolder.open(location, has_manifest)


def split_output(out: str) -> tuple[str, str]:
    """Split `--out` into a folder and a file name, which is "" unless it names a single video."""
    folder, name = posixpath.split(out) if "://" in out else os.path.split(out)
    if Path(name).suffix.lower() not in (*VIDEO_EXTENSIONS, *IMAGE_EXTENSIONS):
        return out, ""
    return (out, "") if open_folder(out).is_folder() else (folder or ".", name)


def is_local_folder(out: str) -> bool:
    """Return True if `--out` is neither a URL nor the name of a single video."""
    return "://" not in out and not split_output(out)[1]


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

    @classmethod
    def open(cls, location: str, has_manifest: bool = True) -> Self:
        """Open the folder at a URL. Raises UserError if the URL's protocol is not available."""
        import fsspec  # local folders do not need it

        try:
            files, root = fsspec.core.url_to_fs(location)
        except (ValueError, ImportError) as error:  # unknown protocol or missing backend
            raise UserError(f"Cannot write to {get_public_name(location)} ({error}).") from None
        local = tempfile.TemporaryDirectory(prefix="demo-t2v-")
        return cls(Path(local.name), has_manifest, location.rstrip("/"), root, files, local)

    @property
    def location(self) -> str:
        return self.url

    def get_display_path(self, name: str) -> str:
        return f"{get_public_name(self.url)}/{name}"

    def read_records(self, name: str = "") -> dict[str, VideoRecord]:
        self._fetch_manifest()
        return super().read_records(name)

    def set_marker(self, name: str, exists: bool) -> None:
        if exists:
            self.files.pipe_file(self._get_remote_path(name), b"")
        elif self.has_file(name):
            self.files.rm_file(self._get_remote_path(name))

    def _fetch_manifest(self) -> None:
        """Merge the remote manifest into the local copy, keeping local-only records at the end."""
        manifest = self.path / MANIFEST
        self.files.invalidate_cache()  # other commands may have changed the bucket
        # A crash can leave the manifest under its temporary name.
        for remote in (self._get_remote_path(MANIFEST), self._get_temporary_path(MANIFEST)):
            if self.files.exists(remote):
                remote_lines = self.files.cat_file(remote).splitlines()
                local_lines = manifest.read_bytes().splitlines() if manifest.exists() else []
                unsent = Counter(local_lines) - Counter(remote_lines)
                lines = [*remote_lines, *unsent.elements()]
                manifest.write_bytes(b"".join(line + b"\n" for line in lines))
                break

    def prepare(self, settings: Mapping[str, Any]) -> None:
        super().prepare(settings)
        self.files.makedirs(self.root, exist_ok=True)

    def append_record(self, record: Mapping[str, Any]) -> None:
        super().append_record(record)
        self.sent.complete = not self.has_manifest
        if time.monotonic() - self.sent.time > MANIFEST_UPLOAD_INTERVAL:
            self.finish()

    def finish(self) -> None:
        if self.sent.complete:
            return
        manifest = self.path / MANIFEST
        lock = self._get_remote_path(f".{MANIFEST}.lock")
        with file_lock(
            lambda token: self._create_exclusive(lock, token),
            lambda: self.files.cat_file(lock),
            lambda: self.files.rm_file(lock),
            patience=MANIFEST_UPLOAD_INTERVAL,
        ):
            self._fetch_manifest()
            self._move(manifest, MANIFEST)
        self.sent.complete = True
        self.sent.time = time.monotonic()

    def list_files(self) -> set[str]:
        self.files.invalidate_cache()
        try:
            return {Path(name).name for name in self.files.ls(self.root, detail=False)}
        except FileNotFoundError:
            return set()

    def is_folder(self) -> bool:
        return bool(self.files.isdir(self.root))

    def has_file(self, name: str) -> bool:
        return bool(self.files.exists(self._get_remote_path(name)))

    def hash_file(self, name: str) -> str:
        with tempfile.TemporaryDirectory() as scratch:
            copy = Path(scratch) / name
            remote = self._get_remote_path(name)
            self.files.get(remote, str(copy), recursive=self.files.isdir(remote))
            return hash_path(copy, FRAME_PATTERN)

    def _move(self, partial: Path, name: str) -> None:
        """Upload a file or folder. A file is uploaded under a temporary name and then renamed."""
        remote = self._get_remote_path(name)
        if partial.is_dir():
            self.files.put(f"{partial}/", remote, recursive=True)
            return
        copy = self._get_temporary_path(name)
        self.files.put_file(str(partial), copy)
        with suppress(OSError):
            self.files.mv(copy, remote)
        if self.files.exists(copy):  # `mv` does not overwrite on every file system
            self.files.rm_file(remote)
            self.files.mv(copy, remote)

    def _move_if_absent(self, partial: Path, name: str) -> bool:
        first = self._get_remote_path(name)
        if partial.is_dir():
            self.files.makedirs(first, exist_ok=True)
            first += f"/{min(partial.iterdir()).name}"
        try:
            self._create_exclusive(first, b"")
        except FileExistsError:
            return False
        self._move(partial, name)
        return True

    def rename(self, source: str, target: str) -> bool:
        if self.has_file(target):
            return False
        old, new = map(self._get_remote_path, (source, target))
        self.files.makedirs(posixpath.dirname(new), exist_ok=True)
        self.files.mv(old, new, recursive=self.files.isdir(old))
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

    def _get_temporary_path(self, name: str) -> str:
        return self._get_remote_path(f".{name}.partial")

    def _get_remote_path(self, name: str) -> str:
        return f"{self.root}/{name}"
