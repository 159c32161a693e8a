"""Observes a training run and injects faults from outside: through its files and its log."""

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

CHECKPOINT = "checkpoints/[0-9]*"
_replace = os.replace


def on_rename(
    monkeypatch: pytest.MonkeyPatch,
    pattern: str,
    before: Callable[[Path], object] = lambda _: None,
    after: Callable[[Path], object] = lambda _: None,
) -> None:
    """Call hooks around the last step of each atomic write to a path that matches `pattern`.

    `before` gets the finished temporary path, and makes the write fail by raising OSError.
    """

    def replace(old: Path, new: Path) -> None:
        if not Path(new).match(pattern):
            return _replace(old, new)
        before(Path(old))
        _replace(old, new)
        after(Path(new))
        return None

    monkeypatch.setattr(os, "replace", replace)


def read_files(folder: Path) -> dict[Path, bytes]:
    """Return the content of every file under `folder`, by relative path."""
    files = filter(Path.is_file, folder.rglob("*"))
    return {file.relative_to(folder): file.read_bytes() for file in files}


@contextmanager
def refused(folder: Path, *names: object, error: type[Exception]) -> Iterator[None]:
    """Assert that the block raises an `error` with all `names`, and changes no file in `folder`."""
    before = read_files(folder)
    with pytest.raises(error) as raised:
        yield
    assert [name for name in names if str(name) not in str(raised.value)] == [], raised.value
    assert read_files(folder) == before


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the logged warnings and errors, without the info messages."""
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
