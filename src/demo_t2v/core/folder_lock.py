"""Keep other commands out of a folder for as long as a command uses it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from demo_t2v.core.atomic_io import create_exclusive
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.launch import get_rank
from demo_t2v.core.operating_system import LOCKS_OPEN_FILES, retry_while_in_use, try_lock
from demo_t2v.core.path_checks import make_folder

_SIGNATURE: Final = b"demo-t2v\n"
"""The content of a lock file that this package created. Other tools use the same file name."""
_locked: set[Path] = set()
"""The folders that this process has locked."""


@contextmanager
def lock_folder(folder: Path, refusal: str) -> Iterator[None]:
    """Create and lock `folder`, or raise ConfigError with `refusal` if another process has it.

    Only rank 0 holds the lock. The lock is reentrant and is always released when the process exits,
    even after a crash. Another tool's lock file is used as it is, and is not deleted.
    """
    resolved = Path(os.path.realpath(folder))
    if get_rank() != 0 or resolved in _locked:
        yield
        return
    is_new = not folder.exists()
    make_folder(folder)
    file = resolved / ".lock"
    stream, is_own = _open_locked(file, refusal)
    _locked.add(resolved)
    try:
        yield
    finally:
        _locked.remove(resolved)
        if LOCKS_OPEN_FILES:  # deleting then fails if another command has opened the file
            stream.close()
        if is_own:
            with suppress(OSError):  # some network shares cannot delete open files
                file.unlink()
        stream.close()
        if is_new:
            with suppress(OSError):  # fails if the command wrote any files
                folder.rmdir()


def _open_locked(file: Path, refusal: str) -> tuple[BinaryIO, bool]:
    """Open and lock a lock file, and also return whether this package created the file.

    A finishing command may delete the file at any time.
    """
    while True:
        is_new = retry_while_in_use(lambda: _create(file))
        try:
            stream = retry_while_in_use(lambda: file.open("r+b"))
        except FileNotFoundError:
            if file.is_symlink():
                raise
            continue
        is_locked = try_lock(stream.fileno())
        if is_locked and _is_same_file(file, stream):
            return stream, is_new or stream.read(len(_SIGNATURE) + 1) == _SIGNATURE
        stream.close()
        if not is_locked:
            raise ConfigError(refusal)


def _create(file: Path) -> bool:
    """Create a lock file, or return False if it exists."""
    with suppress(FileExistsError):
        create_exclusive(file, _SIGNATURE)
        return True
    return False


def _is_same_file(file: Path, stream: BinaryIO) -> bool:
    """Return True if `stream` still refers to `file`, which its last holder may have deleted."""
    try:
        return os.path.samestat(file.stat(), os.fstat(stream.fileno()))
    except FileNotFoundError:
        return False
