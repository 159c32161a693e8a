"""Exceptions that the CLI reports as a one-line message."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_OUT_OF_MEMORY_MESSAGES: Final = (
    "allocate memory",
    "out of memory",
    "not enough memory",
    "Invalid buffer size",  # one tensor exceeds the limit of mps
    "CUBLAS_STATUS_ALLOC_FAILED",
    # cuDNN reports a full GPU in these ways (pytorch/pytorch#81620).
    "CUDNN_STATUS_ALLOC_FAILED",
    "CUDNN_STATUS_INTERNAL_ERROR",
    "unable to find an engine",
)


class UserError(ValueError):
    """Raised for invalid user input.

    The message should say what is wrong, where (file, row or key) and how to fix it. The CLI exits
    with code 2 for this error and with code 1 for all others.

    Args:
        message: The description of the problem.
        remedy: Advice that does not suit every front end, such as a sentence that names a CLI flag.
            It is printed after the message. The web UI omits it, and a command may replace it.
    """

    def __init__(self, message: str = "", *, remedy: str = "") -> None:
        super().__init__(message)
        self.remedy = remedy

    @property
    def problem(self) -> str:
        """The message on one line, without the remedy."""
        return " ".join(super().__str__().splitlines())  # quoted input may contain newlines

    def __str__(self) -> str:
        return f"{self.problem} {self.remedy}" if self.remedy else self.problem


class ClipError(UserError):
    """Raised when a dataset's captions or videos are unusable. The message is a single line."""


class ConfigError(UserError):
    """Raised when a config is unreadable or invalid."""


class ModelError(UserError):
    """Raised with a one-line message when a model is missing, incomplete or unsupported."""


class MissingTensorsError(ModelError):
    """Raised when a model's weight files lack the tensors in `names`."""

    def __init__(self, message: str, *, names: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.names = names


class MotionPromptError(UserError):
    """Raised when a motion prompt is invalid. The message is always a single line."""


class MotionTokenError(UserError):
    """Raised when a motion token cannot be learned, loaded or used."""


class SpeedError(UserError):
    """Raised when a requested speed is invalid or not supported by the model."""


class VideoError(UserError):
    """Raised when a video cannot be decoded or frames cannot be written."""


class NewerFormatError(UserError):
    """Raised when a stored file has a format that only a newer release can read."""

    def __init__(self, path: object, version: object, supported: int) -> None:
        super().__init__(
            f"{path} was written by a newer version of demo-t2v (format {version}, but this "
            f"version supports up to {supported}). Upgrade demo-t2v to read it."
        )


class EvaluationError(UserError):
    """Raised when a model or video cannot be evaluated, or a report cannot be read or written.

    Model card errors use this class too.
    """


class RankError(UserError):
    """Raised with a message that names this process's rank, so the CLI does not add it."""


class KernelError(RuntimeError):
    """Raised when a fused kernel fails in a pass with gradients, where it has no fallback."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"The fused kernels failed ({reason.removesuffix('.')}). To train without them, append "
            "`fused_kernels=false`. A run continues from its last checkpoint."
        )
        self.reason = reason


class CommandStopped(Exception):  # noqa: N818 - not always an error
    """Raised to end a command early with exit code `code`. The message, if any, is printed."""

    def __init__(self, message: str, code: int = 1) -> None:
        super().__init__(message)
        self.code = code


class WeightsChangedError(CommandStopped):
    """Raised if weights no longer have the hash under which a command records its results."""

    @classmethod
    def of(cls, name: str) -> WeightsChangedError:
        """Create the error for the model, file or column `name`."""
        return cls(
            f"The weights of {name} have changed since the command started. Restore them or keep "
            "the new ones, and run the command again."
        )


def is_out_of_memory(error: Exception) -> bool:
    """Return True if `error` is a host or device out-of-memory error, without importing torch."""
    if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":
        return True
    has_message = any(words in str(error) for words in _OUT_OF_MEMORY_MESSAGES)
    return isinstance(error, RuntimeError) and has_message


def is_out_of_space(error: BaseException) -> bool:
    """Return True if `error`, or an error that led to it, reports a full disk or quota."""
    if isinstance(error, OSError):
        for code in (errno.ENOSPC, errno.EDQUOT):
            if error.errno == code or os.strerror(code) in str(error):  # another rank's is text
                return True
    cause = error.__cause__ or error.__context__
    return cause is not None and is_out_of_space(cause)


def summarize_error(error: BaseException) -> str:
    """Return the first line of an exception's message, falling back to its class name."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0]


@contextmanager
def prefix_errors(source: Path) -> Iterator[None]:
    """Prefix the message of any VideoError with the name of `source`."""
    try:
        yield
    except VideoError as error:
        raise VideoError(f"{source}: {error}") from None


def add_user_note(error: Exception, note: str) -> None:
    """Add a note that the CLI also prints. Other notes hold tracebacks, which it hides."""
    error.add_note(note)
    vars(error).setdefault("user_notes", []).append(note)


def get_user_notes(error: Exception) -> list[str]:
    """Return the notes that `add_user_note` has added."""
    return getattr(error, "user_notes", [])
