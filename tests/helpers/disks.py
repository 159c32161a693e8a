"""Simulates the limited file systems found on some network shares and clusters."""

import errno
import os
import stat
from pathlib import Path
from typing import Any

import pytest

from helpers.systems import IS_WINDOWS


def use_poor_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable locks, chmod, utime, hard links, directory fsync and renaming over a file."""

    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    def fsync(descriptor: int, sync: Any = os.fsync) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            refuse()
        sync(descriptor)

    def rename(old: Path, new: Path, rename: Any = os.rename) -> None:
        if os.path.lexists(new):
            raise FileExistsError(errno.EEXIST, "File exists", str(old), None, str(new))
        rename(old, new)

    locks = ["msvcrt.locking"] if IS_WINDOWS else ["fcntl.flock", "fcntl.lockf"]
    for name in (*locks, "os.chmod", "os.link", "os.utime"):
        monkeypatch.setattr(name, refuse)
    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(os, "rename", rename)
    monkeypatch.setattr(os, "replace", rename)
