"""Hashes that identify a model's files, and the cache of hashes and of converted models."""

from __future__ import annotations

import hashlib
import os
import re
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Final

from filelock import FileLock, SoftFileLock

from demo_t2v.core.atomic_io import atomic_write, digest, reason
from demo_t2v.core.file_names import short_hash as short_hash
from demo_t2v.loaders.model_folder import MODEL_FILES, ModelError, weights_folder

FINGERPRINT: Final = "fingerprint.txt"
"""The file in which a model folder of the cache states its fingerprint."""
_ADAPTED: Final = 2  # raised where the same files become another adapted model
_CACHED_FROM: Final = 32 << 20
"""Size in bytes from which a file's hash is cached."""
_SETTLED: Final = 2.0
"""Seconds. Hashes of newer files are not cached: a second change may leave their time the same."""


def cache() -> Path:
    """Folder of converted models and hashes: `demo-t2v` below `$XDG_CACHE_HOME` or `~/.cache`.

    Raises RuntimeError for a user without a home folder.
    """
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "demo-t2v"


def cached_folder(name: str, write: Callable[[Path], object]) -> Path:
    """The folder of the cache with a name, a hash of its contents; `write` makes it once."""
    folder = cache() / name
    if not folder.exists():
        folder.parent.mkdir(parents=True, exist_ok=True)
        with _locked(folder):  # of several processes one writes
            if not folder.exists():
                write(folder)
    return folder


def _locked(folder: Path) -> AbstractContextManager[object]:
    """Keep other processes out by a lock, on a disk without locks by a file that exists."""
    try:
        return FileLock(folder.with_suffix(".lock")).acquire()
    except (OSError, NotImplementedError):
        return SoftFileLock(folder.with_suffix(".busy")).acquire()


def fingerprint(folder: Path, base: Path | None = None) -> str:
    """Sixteen hexadecimal digits of the SHA-256 of a model's files. Raises ModelError.

    For an adapted model `base` is the folder of its base. Hashes of large files are cached by path,
    size and modification time. A model that this program made from other files states the hash of
    those files.
    """
    if base is not None:
        return short_hash(f"{_ADAPTED} {fingerprint(folder)} {fingerprint(base)}")
    stated = folder / FINGERPRINT
    if stated.is_file() and folder.parent == cache():  # a copy elsewhere may have changed
        return stated.read_text(encoding="utf-8")
    combined = hashlib.sha256()
    files = {file: file for pattern in MODEL_FILES for file in folder.glob(pattern)}
    for component in folder.glob("*/"):  # shared weights are hashed as if they were stored here
        shared = weights_folder(component).glob("*.safetensors")
        files |= {component / file.name: file for file in shared}
    for path, file in sorted(files.items()):
        try:
            content = _file_hash(file)
        except OSError as error:
            raise ModelError(f"{file}: cannot be read ({reason(error, file)})") from None
        combined.update(f"{path.relative_to(folder).as_posix()} {content}\n".encode())
    return combined.hexdigest()[:16]


def _file_hash(file: Path) -> str:
    """The file's SHA-256; that of a large file is cached, if the cache allows. Raises OSError."""
    state = file.stat()
    if state.st_size < _CACHED_FROM or not state.st_mtime_ns:  # a disk without times
        return digest(file)
    key = os.fsencode(f"{file.resolve()} {state.st_size} {state.st_mtime_ns}")
    name = hashlib.sha256(key).hexdigest()
    with suppress(OSError, ValueError, RuntimeError):
        known = (cache() / "fingerprints" / name).read_text(encoding="ascii")
        if re.fullmatch("[0-9a-f]{64}", known):
            return known
    content = digest(file)
    if time.time() - state.st_mtime > _SETTLED:
        with suppress(OSError, RuntimeError):
            folder = cache() / "fingerprints"
            folder.mkdir(parents=True, exist_ok=True)
            with atomic_write(folder / name) as partial:
                partial.write_text(content, encoding="ascii")
    return content
