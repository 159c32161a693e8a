"""Tell a table's header from a title that is also a column name, such as "Prompts"."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass

from demo_t2v.core.errors import UserError
from demo_t2v.core.launch import get_rank
from demo_t2v.core.messages import quote_value

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class HeaderCandidate:
    """A non-blank row near the top of a table whose first requested column is required."""

    line: int
    cells: Sequence[str]
    found: Sequence[int | None]
    """The index of the cell that names each requested column."""
    is_exact: bool
    """Whether the required column has its preferred name rather than an alias."""
    delimiter: str = ""

    @property
    def filled(self) -> list[int]:
        """The indices of the non-empty cells."""
        return [index for index, cell in enumerate(self.cells) if cell.strip()]

    @property
    def known(self) -> int:
        """The number of recognized column names."""
        return sum(index is not None for index in self.found)


def choose_header(rows: Sequence[HeaderCandidate], table: str) -> HeaderCandidate:
    """Return `rows[0]`, which names the required column, unless a wider header follows.

    Raises UserError if the first row could be either a title or the header.
    """
    first, *below = rows
    if first.known > 1 or not below:
        return first
    for row in below:
        if not _is_header(row, first, is_next=row is below[0]):
            continue
        if len(row.filled) <= len(first.filled):
            raise _make_ambiguity_error(first, table)
        if row is not below[0] and get_rank() == 0:
            _log.warning("%s: Skipped the lines above the header in line %d.", table, row.line)
        return row
    second = below[0]
    if first.filled != second.filled[:1] or _is_sentence(second, first):
        return first
    if len(second.filled) == 1:
        if second.is_exact and not first.is_exact:
            raise _make_ambiguity_error(first, table)
        return first
    is_numbered = all(row.cells[row.filled[0]].strip().isdecimal() for row in below[1:] or below)
    if (is_numbered or second.known) and not first.is_exact:
        raise _make_ambiguity_error(first, table)
    if len(first.cells) > 1 and get_rank() == 0:
        _log.warning(
            "%s: Line %d is read as the header, and columns without a name are ignored. If that "
            "line is a title, remove it.",
            table,
            first.line,
        )
    return first


def _is_header(row: HeaderCandidate, first: HeaderCandidate, is_next: bool) -> bool:
    """Return True if a row below `first` consists of column names rather than data."""
    if row.found[0] is None or len(row.filled) == 1:
        return False
    if _is_sentence(row, first):
        return row.known > 1 and (row.is_exact or row.found[1] is not None)
    if row.known > 1:
        return True
    # One name is weak evidence, because a data row may contain a word such as "text".
    is_wider = len(row.filled) > len(first.filled)
    return is_wider and (row.is_exact or (is_next and not first.is_exact))


def _is_sentence(row: HeaderCandidate, first: HeaderCandidate) -> bool:
    """Return True if a row could be one value with unquoted commas, such as `a sign, text`."""
    extra = row.cells[len(first.cells) :]
    return any(cell.startswith(" ") for cell in extra)


def _make_ambiguity_error(row: HeaderCandidate, table: str) -> UserError:
    name = quote_value(row.cells[row.found[0] or 0].strip())
    return UserError(
        f"{table}, line {row.line}: {name} could be a title or a column name. Start the table with "
        "one header row that names its columns, such as `id,prompt`."
    )
