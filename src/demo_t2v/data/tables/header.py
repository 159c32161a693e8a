"""Find the header among the first rows of delimited text or of a worksheet."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Final

from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import get_rank_zero_logger, inform, quote_value
from demo_t2v.data.tables.columns import Columns
from demo_t2v.data.tables.delimited import DELIMITERS, split_record
from demo_t2v.data.tables.records import MEDIA_FILE_NAME, NON_DATA

MAX_HEADER_ROWS: Final = 20
"""Number of rows searched for the header."""
_UNQUOTED_PAIR: Final = re.compile(r'.*\|\|\||[^,;"]+\.\w{3,4},[^"]*, ')
"""Matches `file|||text`, or a file name followed by a sentence with unquoted commas."""
_DECLARED_DELIMITER: Final = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
"""Matches the `sep=` line that Excel uses to declare the delimiter."""
_ID: Final = re.compile(r"[A-Za-z_-]*\d[\d._-]*[A-Za-z]?")
"""Matches a shot number such as `1`, `1b` or `shot_01`."""
_CONTINUATION: Final = re.compile(r" |\d{3}\b")
"""Matches the text after a comma in a sentence or in a number such as `1,000`."""
_MAX_NAME_WORDS: Final = 2
_log = get_rank_zero_logger(__name__)


@dataclass(frozen=True)
class Line:
    """A row near the top of a table, which may be its header."""

    columns: Columns
    number: int
    text: str
    cells: Sequence[str]
    delimiter: str = ""
    """Empty in a worksheet."""

    @cached_property
    def found(self) -> list[int | None]:
        """The index of the cell that names each requested column."""
        return self.columns.find(self.cells)

    @property
    def is_exact(self) -> bool:
        """Whether the text column has its preferred name rather than an alias."""
        return Columns([self.columns.names[0][:1]], True).find(self.cells) != [None]

    @property
    def is_comment(self) -> bool:
        """Whether the row is a comment, heading, code fence or horizontal rule."""
        return NON_DATA.match(self.text) is not None

    @property
    def has_file_name(self) -> bool:
        """Whether a cell names a video or image, which a header never does."""
        return any(map(MEDIA_FILE_NAME.search, self.cells))

    @property
    def is_captioned_file(self) -> bool:
        """Whether the row holds a file name and its caption."""
        is_pair = len(self.cells) == 2 and not self.columns.are_prompts
        return is_pair and MEDIA_FILE_NAME.search(self.cells[0]) is not None

    @property
    def filled(self) -> list[int]:
        """The indices of the non-empty cells."""
        return [index for index, cell in enumerate(self.cells) if cell.strip()]

    @property
    def known(self) -> int:
        """The number of recognized column names."""
        return sum(index is not None for index in self.found)

    def get_cell(self, index: int | None) -> str:
        """Return the stripped text of a cell, which is empty if the row has no such cell."""
        return "" if index is None or index >= len(self.cells) else self.cells[index].strip()

    def split(self, delimiters: Iterable[str]) -> Line:
        """Split a line of text at the delimiter that gives the most column names, or else cells."""
        if not self.delimiter:
            return self
        rows = (replace(self, cells=split_record([self.text], d), delimiter=d) for d in delimiters)
        return max(rows, key=lambda r: (r.is_captioned_file, r.known, r.known or len(r.filled)))


def split_lines(lines: Sequence[str], columns: Columns) -> list[Line]:
    """Split the non-blank lines at the start of a text into cells."""
    rows, delimiters = [], [*DELIMITERS]
    for number, text in enumerate(lines, start=1):
        if declared := _DECLARED_DELIMITER.fullmatch(text):
            delimiters = [declared[1]]
        elif text.strip(' \t\r\n,;"'):
            rows.append(Line(columns, number, text, (), ",").split(delimiters))
    return rows


def find_header(rows: Sequence[Line], table: str, is_text_file: bool) -> Line | None:
    """Return the header, or None if the rows are a plain list.

    A caption table without a header gets the line above its first row, with no cells.

    Args:
        rows: The first non-blank rows.
        table: Name that identifies the table in messages.
        is_text_file: Whether the file is a list unless it clearly has a header.

    Raises:
        UserError: If the first row could be either a title or the header.
    """
    if not rows:
        return None
    columns = rows[0].columns.adapt(row.cells for row in rows)
    rows = [replace(row, columns=columns) for row in rows]
    find = _find_prompt_header if columns.are_prompts else _find_caption_header
    return find(rows, table, is_text_file)


def _find_prompt_header(rows: Sequence[Line], table: str, is_text_file: bool) -> Line | None:
    """Find the row that names the prompts, or else the row that should have done so."""
    first = None  # the first row that is not a title or comment, preferring one of several cells
    for index, row in enumerate(rows):
        is_title = row.is_comment or row.text.rstrip().endswith(":")
        if is_text_file and (is_title or (first and not row.text.lstrip().startswith("|"))):
            continue  # once a list has started, only a Markdown table can have a header
        is_wide = first is not None and len(first.filled) > 1
        may_be_data = (
            (is_text_file or (is_wide and row.delimiter))
            and not row.is_exact
            and row.found[1] is None
        )
        if row.found[0] is not None and not may_be_data:
            below = [
                other if other.known and len(row.cells) == 1 else other.split(row.delimiter)
                for other in rows[index + 1 :]
                if not other.is_comment
            ]
            return _skip_title([row, *(other for other in below if other.filled)], table)
        if not is_title and not is_wide and (first is None or len(row.filled) > 1):
            first = row
    # A single cell that contains spaces is a sentence rather than a column name.
    if (
        is_text_file
        or not first
        or (len(first.filled) == 1 and " " in "".join(first.cells).strip())
    ):
        return None
    return first


def _find_caption_header(rows: Sequence[Line], _table: str, is_text_file: bool) -> Line | None:
    """Find the first row with both columns, with one of them, or as wide as the next row."""
    data = [row for row in rows if not row.is_comment]
    wide = next((row for row in data if len(row.filled) > 1), None)
    if wide and wide.is_captioned_file:
        first = next(row for row in data if row.has_file_name)
        return replace(wide, number=first.number - 1, cells=())
    for row in rows:
        is_data = is_text_file and wide and row.number > wide.number
        if row.known == 2 and not is_data and not row.has_file_name:
            return row
    if not data or _UNQUOTED_PAIR.match(data[0].text):
        return None
    data = [row.split("\t") for row in data] if is_text_file else data
    for row in data:
        is_only_name = row is data[0] and row.filled == [len(row.cells) - 1]  # pandas' `,caption`
        is_header = row.known and (len(row.filled) > 1 or is_only_name)
        if is_header and not row.has_file_name:
            return row
        if row is wide and not row.delimiter:  # in a worksheet, no comma can have split a title
            break
    for row, following in pairwise(data):
        cells = split_record([r.text for r in data if r.number > row.number], row.delimiter or ",")
        width = len(cells if row.delimiter else following.cells)
        if len(row.filled) > 1 and (len(row.filled) <= width or row.has_file_name):
            return row
    return None


def _skip_title(rows: Sequence[Line], table: str) -> Line:
    """Return `rows[0]`, which names the required column, unless a wider header follows.

    Raises UserError if the first row could be either a title or the header.
    """
    first, *below = rows
    if first.known > 1 or not below:
        return first
    for index, row in enumerate(below):
        if not _is_header(row, first, below[index + 1 :]):
            continue
        if len(row.filled) <= len(first.filled):
            raise _make_ambiguity_error(first, table)
        if index:
            inform(f"{table}: Skipped the lines above the header in line {row.number}.")
        return row
    if len(first.filled) == 1:
        _check_single_column(first, below, table)
    return first


def _is_header(row: Line, first: Line, below: Sequence[Line]) -> bool:
    """Return True if a row between `first` and `below` consists of column names."""
    if row.found[0] is None or len(row.filled) == 1:
        return False
    is_wider = len(row.filled) > len(first.filled)
    has_values = any(other.get_cell(row.found[0]) for other in below)
    if row.is_exact:
        return row.known > 1 or (is_wider and has_values)
    # An alias is weak evidence, because a data row may contain a word such as "text".
    if not has_values or not _could_be_name(row, first):
        return False
    if row.found[1] is not None:
        return True
    return is_wider and not _is_sentence(row, first) and (row.known > 1 or not first.is_exact)


def _check_single_column(first: Line, below: Sequence[Line], table: str) -> None:
    """Raise UserError if the only cell of `first` seems to be the title of an unknown table."""
    if below[0].is_exact and not first.is_exact and below[0].filled == first.filled:
        raise _make_ambiguity_error(first, table)
    wide = [row for row in below if len(row.filled) > 1 and not _is_sentence(row, first)]
    if not wide:
        return
    top = wide[0]
    body = below[below.index(top) + 1 :] or [top]
    if not any(row in wide for row in body):  # a note next to one prompt
        return
    has_ids = all(_ID.fullmatch(row.get_cell(first.found[0])) for row in body)
    has_names = top is below[0] and top.known and _could_be_name(top, first)
    if has_ids or (has_names and not first.is_exact):
        raise _make_ambiguity_error(first, table)
    if top.filled[:1] == first.filled and len(first.cells) > 1:
        _log.warning(
            "%s: Line %d is read as the header, and columns without a name are ignored. If that "
            "line is a title, remove it.",
            table,
            first.number,
        )


def _could_be_name(row: Line, first: Line) -> bool:
    """Return True if the cell under the required column of `first` is as short as a name."""
    return len(row.get_cell(first.found[0]).split()) <= _MAX_NAME_WORDS


def _is_sentence(row: Line, first: Line) -> bool:
    """Return True if a row could be one value with unquoted commas, such as `a sign, text`."""
    return any(map(_CONTINUATION.match, row.cells[len(first.cells) :]))


def _make_ambiguity_error(row: Line, table: str) -> UserError:
    name = quote_value(row.get_cell(row.found[0]))
    return UserError(
        f"{table}, line {row.number}: {name} could be a title or a column name. Start the table "
        "with one header row that names its columns, such as `id,prompt`."
    )
