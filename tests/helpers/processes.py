"""Utilities for starting child processes and inspecting them through /proc on Linux."""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

needs_proc = pytest.mark.skipif(
    not Path("/proc/self/task").exists(), reason="reads the children of a process from /proc"
)


@contextmanager
def started(command: Sequence[object], **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Start a text-mode process, and on exit send it SIGTERM, then SIGKILL after 30 s."""
    with subprocess.Popen([str(word) for word in command], text=True, **options) as process:
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.wait(timeout=30)
            except subprocess.TimeoutExpired:
                process.kill()


def children(parent: int) -> list[int]:
    """List the child processes of all threads of `parent`, or none if it has exited."""
    found: list[int] = []
    for thread in Path(f"/proc/{parent}/task").glob("*/children"):
        try:
            found += map(int, thread.read_text("utf-8").split())
        except OSError:  # the thread has exited
            continue
    return found


def descendants(parent: int) -> list[int]:
    """List the children of `parent` recursively."""
    below = children(parent)
    return below + [pid for child in below for pid in descendants(child)]


def command_line(pid: int) -> str:
    """Return the command line of a process, or an empty string if it has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_text("utf-8").replace("\0", " ")
    except OSError:
        return ""
