"""Errors about videos, pictures and captions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from demo_t2v.core.errors import UserError


class VideoError(UserError):
    """Frames that cannot be written, or a file that is no video."""


class ClipError(UserError):
    """Captions or videos that cannot be used; the message is one line."""


@contextmanager
def prefix_errors(source: Path) -> Iterator[None]:
    """Put the name of a file or folder before the messages of VideoErrors."""
    try:
        yield
    except VideoError as error:
        raise VideoError(f"{source}: {error}") from None
