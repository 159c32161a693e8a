"""Read a prompt file or caption table row by row, whatever its format."""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, BinaryIO, Final, TextIO

from demo_t2v.core.errors import UserError
from demo_t2v.core.messages import get_rank_zero_logger, inform, quote_value
from demo_t2v.core.text_files import open_text, strip_code_fence
from demo_t2v.data.tables import documents
from demo_t2v.data.tables.columns import Columns, normalize_column_name
from demo_t2v.data.tables.delimited import (
    DELIMITERS,
    has_unquoted_delimiter,
    read_csv_records,
    split_record,
)
from demo_t2v.data.tables.header import MAX_HEADER_ROWS, Line, find_header, split_lines
from demo_t2v.data.tables.lists import parse_list
from demo_t2v.data.tables.records import (
    MEDIA_FILE_NAME,
    NON_DATA,
    CheckCount,
    TableRow,
    report_comments,
    warn_about_spreadsheet_error,
)
from demo_t2v.data.tables.workbooks import (
    NO_RESULT,
    Worksheet,
    convert_to_csv_value,
    read_worksheet,
)

_WORKBOOK_SIGNATURES: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_PARQUET_SIGNATURE: Final = b"PAR1"
BINARY_TABLE_SIGNATURES: Final = (*_WORKBOOK_SIGNATURES, _PARQUET_SIGNATURE)
_JSON: Final = re.compile(r'\s*[\[{]\s*["\'\[{\]}]')
"""Matches the start of JSON or a Python list, but not a prompt such as `{big|small} car`."""
_HEADER_SEPARATOR: Final = re.compile(r"(?=[|:+\s]*[=-])[|:+=\s-]+$")
"""Matches the separator line under the header of a Markdown table."""
_log = get_rank_zero_logger(__name__)


def iter_records(
    stream: BinaryIO, name: str, columns: Columns, check_count: CheckCount = lambda _: None
) -> Iterator[TableRow]:
    """Yield the rows of a seekable stream that holds the file `name`.

    The format and delimiter are detected from the content. A title above the header is skipped, as
    are blank rows, code fences, horizontal rules and comments (`#` or `//` followed by a space).
    If the number of rows is known in advance, it is passed to `check_count` before any is parsed.
    Raises UserError if the table is unreadable, has no prompts, or has a row with too many cells.
    """
    start = stream.read(4)
    stream.seek(0)
    if start in _WORKBOOK_SIGNATURES:
        yield from _read_sheet(read_worksheet(stream, name), name, columns, check_count)
    elif start == _PARQUET_SIGNATURE:
        rows = documents.read_parquet(stream, name, check_count)
        yield from documents.convert_mappings(rows, name, columns)
    else:
        with open_text(stream, name) as text:
            yield from _read_text(text, name, columns, check_count)


def _read_text(
    text: TextIO, name: str, columns: Columns, check_count: CheckCount
) -> Iterator[TableRow]:
    extension = name.lower().rpartition(".")[2]
    is_text_file = extension == "txt" or (extension == "md" and columns.are_prompts)
    is_prompt_list = is_text_file and columns.are_prompts
    if re.search("```|~~~", _peek(text)):
        inner = strip_code_fence(text.read())
        rows = split_lines(inner.splitlines(keepends=True)[:MAX_HEADER_ROWS], columns)
        text.seek(0)
        if not is_prompt_list or _JSON.match(inner) or find_header(rows, name, is_text_file):
            text = io.StringIO(inner, newline="")
    start = _peek(text)
    is_json = _JSON.match(start) or (not is_prompt_list and start.lstrip()[:1] in ("{", "["))
    if is_json or extension in ("json", "jsonl", "yaml", "yml"):
        read = documents.read_yaml if extension in ("yaml", "yml") else documents.read_json
        mappings = documents.unwrap_rows(read(text, name, check_count), name, columns, check_count)
        return documents.convert_mappings(mappings, name, columns)
    head = [*islice(text, MAX_HEADER_ROWS)]
    rows = split_lines(head, columns)
    if not rows and not is_prompt_list:
        columns.check_header((), name)
    if (header := find_header(rows, name, is_text_file)) is None:
        if not is_text_file:
            _report_missing_header(name, columns)
        return parse_list(chain(head, text), name, columns, check_count)
    lines = chain(head[header.number :], text)
    return _read_body(read_csv_records(lines, header.delimiter, name, header.number), name, header)


def _peek(text: TextIO) -> str:
    start = text.read(1000)
    text.seek(0)
    return start


def _read_sheet(
    sheet: Worksheet, name: str, columns: Columns, check_count: CheckCount
) -> Iterator[TableRow]:
    texts = [[str(convert_to_csv_value(cell)).strip() for cell in row] for row in sheet.rows]
    texts = [["" if text == NO_RESULT else text for text in row] for row in texts]
    lines = [" ".join(filter(None, cells)) for cells in texts]
    numbers = [number for number, line in enumerate(lines, start=1) if line]
    rows = [Line(columns, n, lines[n - 1], texts[n - 1]) for n in numbers[:MAX_HEADER_ROWS]]
    header = find_header(rows, name, is_text_file=False)
    if header is None:
        if not rows or not sheet.is_only_sheet:  # the first sheet may hold notes rather than a list
            columns.check_header(rows[0].cells if rows else (), name)
        _report_missing_header(name, columns)
        return parse_list(lines, name, columns, check_count)
    values = sheet.fill_merged_cells(header.number)

    def iter_rows() -> Iterator[tuple[int, list[Any], list[str]]]:
        for n in (n for n in numbers if n > header.number):
            if n in sheet.error_lines:  # like a blank row, it does not count toward default IDs
                warn_about_spreadsheet_error(f"{name}, line {n}", lines[n - 1])
            else:
                yield n, [*map(convert_to_csv_value, values[n - 1])], [lines[n - 1]]

    body = _read_body(iter_rows(), name, header)
    if merged := sheet.list_unfilled_cells(header.number):
        return (row._replace(merged=merged) for row in body)
    return body


def _report_missing_header(name: str, columns: Columns) -> None:
    if columns.are_prompts:
        inform(f"{name} has no header, so each line is read as one entry.")


def _read_body(
    rows: Iterable[tuple[int, list[Any], list[str]]], name: str, header: Line
) -> Iterator[TableRow]:
    """Yield the data among the (line number, cells, lines of text) that follow a header."""
    if header.cells:
        header.columns.check_header(header.cells, name)
    written, found, is_markdown = tuple(header.cells), header.found, header.delimiter == "|"
    names = [*map(normalize_column_name, written)]
    width, last = (len(written), written[-1]) if written else (2, "\0")
    may_be_plain = not is_markdown and not header.columns.are_prompts
    number = 0
    comments: list[int] = []
    fewest_cells = width
    doubtful: list[tuple[str, list[str]]] = []
    for line, cells, text in rows:
        if not (cells and str(cells[0]).strip()) and not "".join(map(str, cells)).strip():
            continue
        number += 1
        where = f"{name}, row {number} (line {line})"
        if last in str(cells[-1]) and [*map(normalize_column_name, cells)] == names:
            comments.append(line)  # concatenated files repeat the header
        elif may_be_plain and len(cells) == width and text[0][:1].isalnum():
            yield TableRow(where, cells, number, written, found)  # fast path for millions of rows
        elif is_markdown and _HEADER_SEPARATOR.match(text[0]):
            continue
        elif NON_DATA.match(text[0]) or (is_markdown and "|" not in "".join(text)):
            comments.append(line)
        else:
            values = _fit_cells(cells, text, header, where) if header.delimiter else cells
            fewest_cells = min(fewest_cells, len(values))
            if len(cells) <= width and _may_be_split(values, text, header):
                doubtful.append((where, values))
            yield TableRow(where, values, number, written, found)
    _check_split_rows(doubtful, fewest_cells, header)
    report_comments(name, comments)


def _fit_cells(cells: list[str], text: list[str], header: Line, where: str) -> list[str]:
    """Return at most one cell per column. A prompt in the last column needs no quotes."""
    width, delimiter, found = len(header.cells) or 2, header.delimiter, header.found
    while len(cells) > width and not cells[-1].strip():
        cells.pop()
    if len(cells) > width:
        if header.columns.are_prompts and found[0] == width - 1:
            return [*cells[: width - 1], delimiter.join(split_record(text, delimiter)[width - 1 :])]
        raise UserError(
            f"{where}: Expected {width} columns, but found {len(cells)}. Quote any cells that "
            f"contain {DELIMITERS.get(delimiter, delimiter)}."
        )
    return cells


def _may_be_split(cells: list[str], text: list[str], header: Line) -> bool:
    """Return True if the last cell of a prompt file's row may be the rest of the cell before it."""
    delimiter, found, last = header.delimiter, header.found, len(cells) - 1
    return (
        header.columns.are_prompts
        and delimiter in (",", ";")
        and has_unquoted_delimiter(text, delimiter)
        and f"{delimiter} " not in header.text  # otherwise, the space is the author's style
        and (last != found[0] or last - 1 in found[2:])  # a prompt can only continue a text column
        and all(re.search(r"[^\d\s-]", cell) for cell in cells[-2:])
        and not MEDIA_FILE_NAME.search(cells[-1])
    )


def _check_split_rows(rows: list[tuple[str, list[str]]], fewest_cells: int, header: Line) -> None:
    """Refuse a row that may be split if other rows omit its last column, and else warn once."""
    for where, cells in rows:
        if len(cells) > fewest_cells:
            raise UserError(
                f"{where}: {quote_value(cells[-1])} could be the "
                f"`{header.cells[len(cells) - 1].strip()}` column, which other rows omit, or the "
                "rest of the previous cell. Remove the space before it, or put the whole cell in "
                "quotes."
            )
    for where, cells in rows[:1]:
        _log.warning(
            f"{where}: {quote_value(cells[-1])} was read as the "
            f"`{header.cells[len(cells) - 1].strip()}` column ({len(rows):,} in total). If it "
            "belongs to the previous cell, put the whole cell in quotes."
        )
