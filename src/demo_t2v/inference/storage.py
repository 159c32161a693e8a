"""An output folder on any file system of fsspec, such as a bucket."""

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

from demo_t2v.core.atomic_io import FRAMES, digest, locked
from demo_t2v.core.errors import UserError
from demo_t2v.inference.manifest import MANIFEST
from demo_t2v.inference.outputs import OutputFolder

INTERVAL: Final = 60.0
"""Seconds from one copy of the manifest to the next."""


@dataclass
class _Sent:
    """The copy of the manifest in a bucket."""

    complete: bool = True
    """Whether it has all lines of this process."""
    time: float = -inf
    """When it was sent, by `time.monotonic`."""


@dataclass(frozen=True)
class RemoteFolder(OutputFolder):
    """The folder `root` of the file system `files`; `path` is a temporary folder on this machine.

    Videos are written to `path` and then moved. The manifest stays in `path`. As buckets cannot
    append, all of it is sent: once a minute, and by `finish`. So one process of a command alone may
    `record`. Lines of other commands are kept.
    """

    url: str = ""
    root: str = ""
    files: Any = None
    local: Any = None
    """The temporary folder, which is deleted with this object."""
    sent: _Sent = field(default_factory=_Sent)

    @classmethod
    def open(cls, location: str, model: str, settings: Mapping[str, Any], model_hash: str) -> Self:
        """The folder at an URL. Raises UserError."""
        try:
            files, root = fsspec.core.url_to_fs(location)
        except (ValueError, ImportError) as error:  # an unknown kind, or its library is missing
            raise UserError(f"{location}: cannot be written to ({error})") from None
        local, url = tempfile.TemporaryDirectory(prefix="demo-t2v-"), location.rstrip("/")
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

    def shown(self, file: Path) -> str:
        return f"{self.url}/{file.name}"

    def _fetch_manifest(self) -> None:
        """Bring the lines that are in the bucket, in front of those that are not."""
        manifest = self.path / MANIFEST
        self.files.invalidate_cache()  # of what other commands have changed
        for remote in (self._remote(manifest), self._partial(manifest)):  # the second by a crash
            if self.files.exists(remote):
                there = self.files.cat_file(remote).splitlines()
                own = manifest.read_bytes().splitlines() if manifest.exists() else []
                lines = (*there, *(Counter(own) - Counter(there)).elements())
                manifest.write_bytes(b"".join(line + b"\n" for line in lines))
                break

    def prepare(self) -> None:
        super().prepare()
        self.files.makedirs(self.root, exist_ok=True)

    def record(self, entry: Mapping[str, Any]) -> None:
        super().record(entry)
        self.sent.complete = False
        if time.monotonic() - self.sent.time > INTERVAL:
            self.finish()

    def finish(self) -> None:
        if self.sent.complete:
            return
        manifest = self.path / MANIFEST
        lock = self._remote(manifest.with_name(f".{MANIFEST}.lock"))
        with locked(
            lambda own: self._make(lock, own),
            lambda: self.files.cat_file(lock),
            lambda: self.files.rm_file(lock),
            patience=INTERVAL,
        ):
            self._fetch_manifest()
            self._move(manifest, manifest)
        self.sent.complete, self.sent.time = True, time.monotonic()

    def _files(self) -> set[str]:
        self.files.invalidate_cache()
        try:
            return {Path(name).name for name in self.files.ls(self.root, detail=False)}
        except FileNotFoundError:
            return set()

    def _exists(self, file: Path) -> bool:
        return bool(self.files.exists(self._remote(file)))

    def _digest(self, file: Path) -> str:
        with tempfile.TemporaryDirectory() as scratch:
            copy = Path(scratch) / file.name
            remote = self._remote(file)
            self.files.get(remote, str(copy), recursive=self.files.isdir(remote))
            return digest(copy, FRAMES)

    def _move(self, source: Path, file: Path) -> None:
        """Copy a file or a folder; a file under another name first."""
        remote = self._remote(file)
        if source.is_dir():
            for frame in self.files.glob(f"{remote}/{FRAMES}"):
                self.files.rm_file(frame)
            self.files.put(f"{source}/", remote, recursive=True)
            return
        copy = self._partial(file)
        self.files.put_file(str(source), copy)
        with suppress(OSError):
            self.files.mv(copy, remote)
        if self.files.exists(copy):  # not each file system replaces a file by `mv`
            self.files.rm_file(remote)
            self.files.mv(copy, remote)

    def _move_to_new(self, source: Path, file: Path) -> bool:
        name = self._remote(file)
        if source.is_dir():
            self.files.makedirs(name, exist_ok=True)
            name += f"/{min(source.iterdir()).name}"
        try:
            self._make(name, b"")
        except FileExistsError:
            return False
        self._move(source, file)
        return True

    def _make(self, name: str, content: bytes) -> None:
        """Make a file of the bucket that is not there. Raises FileExistsError."""
        try:
            with self.files.open(name, "xb") as stream:
                stream.write(content)
        except (NotImplementedError, ValueError):  # a library that cannot make sure of it
            if self.files.exists(name):
                raise FileExistsError(name) from None
            self.files.pipe_file(name, content)

    def _partial(self, file: Path) -> str:
        return self._remote(file.with_name(f".{file.name}.partial"))

    def _remote(self, file: Path) -> str:
        return f"{self.root}/{file.name}"
