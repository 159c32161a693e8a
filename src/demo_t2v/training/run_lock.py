"""Prevent concurrent training runs in the same folder."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TextIO

from demo_t2v.config import ConfigError
from demo_t2v.core.atomic_io import make_folder
from demo_t2v.core.launch import get_rank


@contextmanager
def lock_run(log_dir: Path) -> Iterator[None]:
    """Lock `log_dir`, raising ConfigError if another run holds the lock.

    Only rank 0 holds the lock. The lock is reentrant and is always released when the process exits,
    even after a crash.
    """
    try:
        import fcntl
    except ImportError:  # not available on Windows
        fcntl = None  # type: ignore[assignment]
    if fcntl is None or get_rank() != 0:
        yield
        return
    is_new = not log_dir.exists()
    make_folder(log_dir)
    file = log_dir / ".lock"
    while True:
        with file.open("w") as stream:
            try:
                # Unlike a `flock` lock, a `lockf` lock is not inherited by data loader workers,
                # which may outlive this process.
                fcntl.lockf(stream, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                if error.errno in (errno.EAGAIN, errno.EACCES):  # other errors: no lock support
                    raise ConfigError(
                        f"Another training run is using {log_dir}. Wait for it to finish or use a "
                        "different `log_dir`."
                    ) from None
            if _is_same_file(file, stream):
                try:
                    yield
                finally:
                    with suppress(OSError):  # some network shares cannot delete open files
                        file.unlink()
                    if is_new:
                        with suppress(OSError):  # fails if the run wrote any files
                            log_dir.rmdir()
                return


def _is_same_file(file: Path, stream: TextIO) -> bool:
    """Return True if `stream` still refers to `file`, which a finishing run may have deleted."""
    try:
        return os.path.samestat(file.stat(), os.fstat(stream.fileno()))
    except FileNotFoundError:
        return False
