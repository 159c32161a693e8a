"""A row of a table, and the lines and cells that hold no data."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final, NamedTuple

from demo_t2v.core.messages import get_rank_zero_logger, inform

NON_DATA: Final = re.compile(r"\s*+(#(?=[\s#]|$)|//(?!\S*/)|```|~~~|[|+:=*_\s-]{3,}$)")
"""Matches a comment, heading, code fence or horizontal rule."""
MEDIA_FILE_NAME: Final = re.compile(
    r"\.(avi|gif|jpe?g|m4v|mkv|mov|mp4|png|webm|webp)\s*$", re.IGNORECASE
)
"""Matches a video or image file name, which indicates a data row rather than a header."""
_SHEET_ERROR: Final = re.compile(
    r"\s*(#[\u00a1\u00bf]?[A-Z\xc0-\xde][A-Z\xc0-\xde/0_]*[!?]|#N/[A-Z]|#NV|Err:\d{3})\s*"
)
"""Matches spreadsheet error values such as `#REF!`."""
_log = get_rank_zero_logger(__name__)

CheckCount = Callable[[int], None]
"""Raises an error if a table may not have this many rows."""


class TableRow(NamedTuple):
    """A non-blank row with all of its columns."""

    where: str
    """Location for messages, such as `a.csv, row 2 (line 3)`."""
    values: Sequence[Any]
    number: int
    """1-based row number. Comment rows are counted too."""
    header: tuple[str, ...]
    """Column names as written in the file. Empty if the table has no header."""
    indices: Sequence[int | None] = ()
    """Index in `values` of each requested column."""
    merged: Sequence[tuple[int, int]] = ()
    """The index and first line of each merged cell of an `.ods` sheet that covers other rows."""

    @property
    def cells(self) -> list[Any]:
        """The value of each requested column, or None if the row has no such cell."""
        length = len(self.values)
        return [None if i is None or i >= length else self.values[i] for i in self.indices]


def get_spreadsheet_error(cell: Any) -> str | None:
    """Return the spreadsheet error in a cell, such as `#REF!`, or None if there is no error."""
    found = _SHEET_ERROR.fullmatch(cell) if isinstance(cell, str) else None
    return found[1] if found else None


def describe_merged_cell(row: TableRow, used: Collection[int | None], table: str) -> str | None:
    """Return the error for a sheet with merged rows in one of the `used` columns, or None."""
    for index, line in row.merged:
        if index in used:
            return (
                f"{table}, line {line}: A cell in the column `{row.header[index]}` is merged with "
                "the rows below it, which is not supported in .ods files. Unmerge it and fill in "
                "each row, or save the sheet as .xlsx."
            )
    return None


def warn_about_spreadsheet_error(where: str, error: str) -> None:
    """Warn that a row is skipped because of a spreadsheet error."""
    _log.warning("%s: Skipping this row because a cell contains the error %s.", where, error)


def report_comments(table: str, lines: Sequence[int]) -> None:
    """Report the comment lines that were skipped."""
    if lines:
        noun = "lines" if len(lines) > 1 else "line"
        count = f"{len(lines)} {noun} (comments, headings or code fences)"
        inform(f"{table}: Skipped {count}, starting at line {lines[0]}.")
