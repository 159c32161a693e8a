"""Evaluation exceptions and helpers that add context to them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from demo_t2v.core.errors import EvaluationError, UserError
from demo_t2v.core.path_checks import describe_os_error


class MetricUnavailableError(EvaluationError):
    """Raised when a metric lacks an input. `missing_option` is the flag for it, if any."""

    def __init__(self, message: str, *, missing_option: str = "") -> None:
        super().__init__(message)
        self.missing_option = missing_option


class TooFewVideosError(MetricUnavailableError):
    """Raised when there are too few videos to compute a statistic."""


class UnreadableVideoError(EvaluationError):
    """Raised when a video cannot be decoded or is shorter than the requested clip."""


class MissingWeightsError(MetricUnavailableError):
    """Raised when a metric's weights were not specified.

    The message says where to download the weights.
    """


@contextmanager
def convert_read_errors(path: Path) -> Iterator[None]:
    """Convert any OSError in the block to an EvaluationError that names `path`."""
    try:
        yield
    except OSError as error:
        raise EvaluationError(f"Cannot read {path}: {describe_os_error(error, path)}.") from None


@contextmanager
def prefix_errors(name: str) -> Iterator[None]:
    """Re-raise any UserError in the block as an EvaluationError prefixed with `name`."""
    try:
        yield
    except UserError as error:
        raise EvaluationError(f"{name}: {error}") from None
