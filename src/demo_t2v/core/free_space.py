"""Measure the free space on a disk, and refuse work that does not fit."""

from __future__ import annotations

import errno
import os
import shutil
import stat
from pathlib import Path

from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import format_bytes


def get_free_space(folder: Path) -> float:
    """Return the free bytes in `folder`, or infinity if its file system reports no sizes."""
    try:
        usage = shutil.disk_usage(folder)
    except OSError:
        return float("inf")
    return float("inf") if usage == (0, 0, 0) else usage.free


def measure_freed_space(folder: Path) -> int:
    """Return the bytes that deleting a folder frees. Linked files stay on the disk."""
    files = (path.lstat() for path in folder.rglob("*"))
    return sum(file.st_size for file in files if stat.S_ISREG(file.st_mode) and file.st_nlink < 2)


def check_free_space(
    folder: Path,
    needed: int,
    remedy: str,
    error_type: type[UserError] = UserError,
    subject: str = "The download",
) -> Path:
    """Raise `error_type` unless `needed` bytes fit into `folder`. Return its existing ancestor."""
    while not folder.exists():
        folder = folder.parent
    if needed > (free := get_free_space(folder)):
        raise error_type(
            f"Not enough disk space in {folder}. {subject} needs {format_bytes(needed)}, but "
            f"only {format_bytes(free)} is free. {remedy}"
        ) from OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return folder
