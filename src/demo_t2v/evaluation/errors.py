"""The errors of this package."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from demo_t2v.core.atomic_io import reason
from demo_t2v.core.errors import EvaluationError as EvaluationError
from demo_t2v.core.errors import UserError


class TooFewVideosError(EvaluationError):
    """A statistic that needs more videos than there are."""


class MissingWeightsError(EvaluationError):
    """A metric whose weights are not here; the message names the file and where it comes from."""


@contextmanager
def reading(path: Path) -> Iterator[None]:
    """Turn an OSError of the block into an EvaluationError: `path` cannot be read."""
    try:
        yield
    except OSError as error:
        raise EvaluationError(f"{path}: cannot be read ({reason(error, path)})") from None


@contextmanager
def prefix_errors(name: str) -> Iterator[None]:
    """Put `name` before the message of a UserError of the block."""
    try:
        yield
    except UserError as error:
        raise EvaluationError(f"{name}: {error}") from None
