"""Name, create and clean up the temporary files next to a path that is being written."""

from __future__ import annotations

import errno
import glob
import hashlib
import os
import re
import shutil
import socket
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from demo_t2v.core.operating_system import (
    describe_invalid_path,
    is_in_use_error,
)

TEMPORARY_NAME_OVERHEAD: Final = len("..0123456789ab.partial")
"""Number of characters by which a temporary file name is longer than the final name."""
DISK_ERRORS: Final = (errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
"""Error codes that indicate a full or failing disk."""
_MAX_NAME_LENGTH: Final = 100
"""Longest file name, in bytes, that is reused as part of a temporary file name. The limit leaves
room for a suffix on encrypted file systems, which allow only 143 bytes per name.
"""
_UNIQUE_NAME: Final = re.compile(r"\.(.+\.[0-9a-f]{12}(\.mode)?|[0-9a-f]{32})\.partial")
"""A temporary name with a suffix from `make_unique_suffix`, or one that is a UUID."""
_REPLACED_NAME: Final = re.compile(r"\.(.+)\.[0-9a-f]{12}\.old\.partial")


def make_unique_suffix() -> str:
    """Return a suffix for `temporary_path` that has a tag for this machine and a random part.

    A process ID is not enough, because containers and machines that share a disk can reuse IDs.
    """
    return f".{_get_machine_tag()}{uuid.uuid4().hex[:6]}"


def _get_machine_tag() -> str:
    return hashlib.sha256(os.fsencode(socket.gethostname())).hexdigest()[:6]


def get_partial_path(path: Path, suffix: str) -> Path:
    """Return the hidden temporary path for `path`, without touching the disk."""
    name = os.fsencode(path.name)
    short = path.name if len(name) <= _MAX_NAME_LENGTH else hashlib.sha256(name).hexdigest()[:32]
    return path.with_name(f".{short}{suffix}.partial")


@contextmanager
def temporary_path(path: Path, suffix: str = "") -> Iterator[Path]:
    """Yield a temporary path next to `path`.

    Any file at the temporary path is deleted on entry and on exit.

    `suffix` is appended to the temporary name. Processes that may write `path` concurrently must
    use different suffixes. Write failures inside the block are re-raised as an OSError that names
    `path`.
    """
    partial = get_partial_path(path, suffix)
    remove_path(partial)
    try:
        yield partial
    except Exception as error:
        if code := _get_write_errno(error, partial):
            reason = describe_invalid_path(partial) or os.strerror(code)
            winerror = [getattr(error, "winerror", None)] if is_in_use_error(error) else []
            raise OSError(code, reason, str(path), *winerror) from error
        raise
    finally:
        remove_if_possible(partial)


def _get_write_errno(error: Exception, partial: Path) -> int:
    """Return the errno if `error` is a disk error or a failed write to `partial`, otherwise 0."""
    if isinstance(error, OSError) and error.errno:
        code, filename = error.errno, str(error.filename or "")
    else:  # Rust libraries such as safetensors only report the errno in the message
        match = re.search(r"\(os error (\d+)\)", str(error))
        code, filename = int(match[1]) if match else 0, ""
    return code if partial.name in filename or (not filename and code in DISK_ERRORS) else 0


def get_idle_seconds(path: Path) -> float:
    """Return the time since a file, or anything in a folder, was last modified."""
    now = time.time()  # a full disk may have no room for the probe
    with suppress(OSError), temporary_path(path.with_name("now"), make_unique_suffix()) as probe:
        probe.touch()
        now = probe.stat().st_mtime  # the file system's clock may differ from the local clock
    return now - max(entry.lstat().st_mtime for entry in (path, *path.rglob("*")))


def list_temporary_paths(folder: Path, name: str = "") -> list[Path]:
    """List the uniquely named temporary paths in a folder, or only those of its entry `name`.

    The list omits other tools' files, and replaced entries, which may be the only copy.
    """
    pattern = f".{glob.escape(name)}.{'?' * 12}.partial" if name else ".*.partial"
    return [path for path in folder.glob(pattern) if _UNIQUE_NAME.fullmatch(path.name)]


def remove_stale_temp_files(folder: Path) -> None:
    """Delete temporary files older than one day, which killed processes may have left behind."""
    for partial in list_temporary_paths(folder):
        with suppress(OSError):  # another process may be using it
            if get_idle_seconds(partial) > 24 * 3600:
                remove_path(partial)


def remove_killed_write(partial: Path) -> None:
    """Delete a temporary path of `atomic_write`. The caller must hold the lock of its writers.

    The lock may not reach other machines, so their files must also have been idle for an hour.
    """
    with suppress(OSError):
        if f".{_get_machine_tag()}" in partial.name or get_idle_seconds(partial) > 3600:
            remove_path(partial)


def remove_replaced_files(folder: Path) -> None:
    """Delete the old entries that a killed `move_path` left in `folder`, if they were replaced."""
    for old in folder.glob(".*.old.partial"):
        if (match := _REPLACED_NAME.fullmatch(old.name)) and (folder / match[1]).exists():
            remove_if_possible(old)


def remove_if_possible(path: Path) -> None:
    """Delete a file or folder, ignoring any error."""
    with suppress(OSError):  # network shares may refuse to delete open files
        remove_path(path)


def remove_path(path: Path) -> None:
    """Delete a file or folder if it exists."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
