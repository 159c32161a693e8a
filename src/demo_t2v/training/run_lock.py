"""Prevent concurrent training runs in the same folder."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.launch import get_rank
from demo_t2v.core.operating_system import LOCKS_OPEN_FILES, retry_while_in_use, try_lock
from demo_t2v.core.path_checks import check_path_valid, make_folder

_LONGEST_NAME: Final = 100
"""Length of the longest path inside a run folder: a temporary LoRA file in a checkpoint."""
_locked: set[Path] = set()
"""The folders that this process has locked."""


@contextmanager
def lock_run(log_dir: Path) -> Iterator[None]:
    """Create and lock `log_dir`, raising ConfigError if another run holds the lock.

    Only rank 0 holds the lock. The lock is reentrant and is always released when the process exits,
    even after a crash.
    """
    check_path_valid(log_dir, _LONGEST_NAME)
    resolved = Path(os.path.realpath(log_dir))
    if get_rank() != 0 or resolved in _locked:
        yield
        return
    is_new = not log_dir.exists()
    make_folder(log_dir)
    file = resolved / ".lock"
    stream = _open_locked(file, log_dir)
    _locked.add(resolved)
    try:
        yield
    finally:
        _locked.remove(resolved)
        if LOCKS_OPEN_FILES:  # deleting then fails if another run has opened the file
            stream.close()
        with suppress(OSError):  # some network shares cannot delete open files
            file.unlink()
        stream.close()
        if is_new:
            with suppress(OSError):  # fails if the run wrote any files
                log_dir.rmdir()


def _open_locked(file: Path, log_dir: Path) -> BinaryIO:
    """Open and lock a lock file, which a finishing run may delete at any time."""
    while True:
        stream = retry_while_in_use(lambda: file.open("ab"))
        is_locked = try_lock(stream.fileno())
        if is_locked and _is_same_file(file, stream):
            return stream
        stream.close()
        if not is_locked:
            raise ConfigError(
                f"Another training run is using {log_dir}. Wait for it to finish or use a "
                "different `log_dir`."
            )


def _is_same_file(file: Path, stream: BinaryIO) -> bool:
    """Return True if `stream` still refers to `file`, which a finishing run may have deleted."""
    try:
        return os.path.samestat(file.stat(), os.fstat(stream.fileno()))
    except FileNotFoundError:
        return False
