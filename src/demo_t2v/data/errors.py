"""Exceptions for unusable videos, images and captions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from demo_t2v.core.errors import UserError


class VideoError(UserError):
    """Raised when a video cannot be decoded or frames cannot be written."""


class ClipError(UserError):
    """Raised when a dataset's captions or videos are unusable. The message is a single line."""


@contextmanager
def prefix_errors(source: Path) -> Iterator[None]:
    """Prefix the message of any VideoError with the name of `source`."""
    try:
        yield
    except VideoError as error:
        raise VideoError(f"{source}: {error}") from None
