"""Limit how many similar warnings a command prints."""

from __future__ import annotations

import logging
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import typer

from demo_t2v.core.messages import escape_control_characters

_MAX_SIMILAR_WARNINGS: Final = 3
"""Maximum number of similar warnings to print. Additional warnings are only counted."""


class _WarningHandler(logging.Handler):
    """A log handler that prints only the first few of a series of similar warnings.

    Warnings count as similar if they come from the same source line. Suppressed warnings are
    counted, and `flush` reports the counts. Exact duplicates are printed once. Records with an
    `each` attribute are always printed.
    """

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.counts: Counter[tuple[str, int]] = Counter()
        self.hidden: dict[tuple[str, int], tuple[int, str]] = {}
        self.shown: set[str] = set()

    def emit(self, record: logging.LogRecord) -> None:
        location, always = (record.pathname, record.lineno), hasattr(record, "each")
        line = escape_control_characters(self.format(record))
        if line in self.shown and not always:
            return
        self.counts[location] += 1
        if self.counts[location] <= _MAX_SIMILAR_WARNINGS or always:
            self.shown.add(line)
            print(line, file=sys.stderr)
        else:
            count, _ = self.hidden.get(location, (0, ""))
            self.hidden[location] = count + 1, line

    def flush(self) -> None:
        """Report how many warnings of each kind were suppressed, along with the most recent one."""
        for count, line in self.hidden.values():
            noun = "warning" if count == 1 else "warnings"
            typer.echo(
                f"Suppressed {count:,} similar {noun}. The last was: {line}",
                err=True,
            )
        self.hidden.clear()


@contextmanager
def limit_repeated_warnings() -> Iterator[None]:
    """Print at most three warnings of each kind, and report on exit how many were suppressed.

    The limit applies only to warnings that are not handled by another logging handler.
    """
    before, handler = logging.lastResort, _WarningHandler()
    logging.lastResort = handler
    try:
        yield
    finally:
        logging.lastResort = before
        handler.flush()
