"""Name the file in the errors of a video."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from demo_t2v.core.errors import VideoError


@contextmanager
def prefix_errors(source: Path) -> Iterator[None]:
    """Prefix the message of any VideoError with the name of `source`."""
    try:
        yield
    except VideoError as error:
        raise VideoError(f"{source}: {error}") from None
