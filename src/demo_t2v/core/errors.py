"""The base classes of errors that end a program with one line."""

from __future__ import annotations


class UserError(ValueError):
    """Bad input. The message is one line: what, where (file, row, key), what would be right.

    The command line exits with code 2 for it, and with code 1 for every other error.
    """

    def __str__(self) -> str:
        return " ".join(super().__str__().splitlines())  # a quoted text may have several


class EvaluationError(UserError):
    """A model, video, report or card that cannot be scored, read or written."""


class Stopped(Exception):  # noqa: N818 - often on request
    """Work that ended early. `code` is the program's exit code; an empty message is not printed."""

    def __init__(self, message: str, code: int = 1) -> None:
        super().__init__(message)
        self.code = code
