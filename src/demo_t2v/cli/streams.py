"""Protect the standard streams against closed pipes and the output of libraries."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from io import BufferedWriter, FileIO, TextIOWrapper
from typing import Any, TextIO


class _ErrorTolerantFile(FileIO):
    """A file that ignores write errors and redirects itself to the null device if its pipe breaks.

    If the disk is full, only the current write is lost.
    """

    def write(self, content: Any, /) -> int:
        try:
            return super().write(content)
        except OSError as error:
            if error.errno in (errno.EPIPE, errno.EIO):
                _redirect_to_null(self.fileno())  # also affects libraries and subprocesses
            return len(content)


def _redirect_to_null(fd: int) -> None:
    """Redirect a file descriptor to the null device."""
    null = os.open(os.devnull, os.O_RDWR)
    if null != fd:
        os.dup2(null, fd)
        os.close(null)


def protect_standard_streams() -> None:
    """Keep the process running if a standard stream is closed or stderr is a broken pipe.

    Closed streams are reopened on the null device. Otherwise, the next file to be opened would
    reuse the stream's descriptor and receive output that was meant for the stream.
    """
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            _redirect_to_null(fd)
            mode = "w" if fd else "r"
            stream = os.fdopen(fd, mode, encoding="utf-8", closefd=False)
            setattr(sys, name, stream)
            setattr(sys, f"__{name}__", stream)
    is_original = sys.stderr is sys.__stderr__  # False if a test captures stderr
    # A Windows console is not a `FileIO`, and would garble non-ASCII text if it were used as one.
    if is_original and isinstance(getattr(sys.stderr.buffer, "raw", sys.stderr.buffer), FileIO):
        file, errors = BufferedWriter(_ErrorTolerantFile(2, "w", closefd=False)), sys.stderr
        sys.stderr = TextIOWrapper(file, errors.encoding, errors.errors, line_buffering=True)


@contextmanager
def reserve_stdout() -> Iterator[TextIO]:
    """Yield the real stdout while redirecting library and compiler output to stderr.

    A broken pipe on stdout does not stop the process.
    """
    sys.stdout.flush()
    with TextIOWrapper(BufferedWriter(_ErrorTolerantFile(os.dup(1), "w"))) as report:
        os.dup2(2, 1)
        try:
            with redirect_stdout(sys.stderr):
                yield report
        finally:
            os.dup2(report.fileno(), 1)
