"""Split comma-, semicolon-, tab- or pipe-delimited text into cells."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from demo_t2v.core.errors import UserError

DELIMITERS: Final = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "pipes"}
_ESCAPED_PIPE: Final = "\ue000"
"""Placeholder for an escaped pipe character while a pipe-delimited row is parsed."""


def split_record(record: Iterable[str], delimiter: str) -> list[str]:
    """Split one record into cells, keeping surrounding spaces and curly quotes."""
    try:
        return next(csv.reader(record, delimiter=delimiter), []) or [""]
    except csv.Error:
        return [""]


def read_csv_records(
    lines: Iterable[str], delimiter: str, name: str, offset: int
) -> Iterator[tuple[int, list[str], list[str]]]:
    r"""Yield (last line number, cells, raw lines) for each CSV record.

    Curly quotes around a cell are treated as straight quotes, and spaces before a quote are
    ignored. In pipe-delimited text, `\|` is a literal pipe, as in Markdown. Raises UserError for
    invalid CSV.
    """
    record: list[str] = []
    separator = re.escape(delimiter)
    spaces = rf"[^\S{separator}]*"
    curly = rf"{spaces}[“”„«]([^“”„«»]*)[“”»]{spaces}(?={separator}|$)"
    quoted_cell = re.compile(rf'(^|{separator})(?: *"(?:[^"]++|"")*+|{curly})')

    def straighten(found: re.Match[str]) -> str:
        if found[2] is None:  # curly quotes within straight quotes are text
            return found[0]
        return found[1] + '"' + found[2].replace('"', '""') + '"'

    def track_lines() -> Iterator[str]:
        for line in lines:
            line = line.replace(r"\|", _ESCAPED_PIPE) if delimiter == "|" else line
            record.append(line)
            if not line.isascii():
                opening = '"' if len(record) > 1 else ""  # the line continues a quoted cell
                line = quoted_cell.sub(straighten, opening + line).removeprefix(opening)
            yield line

    reader = csv.reader(track_lines(), delimiter=delimiter, skipinitialspace=True, strict=True)
    while True:
        record.clear()
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            where = f"{name}, line {offset + reader.line_num}"
            if literal := _split_with_literal_quotes(record, delimiter):
                yield offset + reader.line_num, literal, record
                continue
            if "field limit" in str(error):
                limit = f"{csv.field_size_limit():,}"
                problem = f"A cell is longer than {limit} characters. Shorten it."
            else:
                problem = f"Invalid CSV ({error}). Escape quotes inside a cell by doubling them."
            raise UserError(f"{where}: {problem}") from None
        if delimiter == "|":
            cells = [cell.replace(_ESCAPED_PIPE, "|") for cell in cells]
        yield offset + reader.line_num, cells, record


def _split_with_literal_quotes(record: Sequence[str], delimiter: str) -> list[str] | None:
    """Split a line, treating quotes after a space as literal text, as in `1, "Hi" he says`."""
    try:
        (cells,) = csv.reader(record, delimiter=delimiter, strict=True)
    except (csv.Error, ValueError):
        return None
    return cells


def has_unquoted_delimiter(record: Sequence[str], delimiter: str) -> bool:
    """Return True if an unquoted delimiter seems to have split a sentence into two cells."""
    line = record[0]
    if (
        len(record) > 1
        or re.search('["\u201c\u201d\u201e\xab]', line)
        or f"{delimiter} " not in line
    ):
        return False
    *others, last = line.split(delimiter)
    return len(others) > 1 and last.startswith(" ") and not any(c.startswith(" ") for c in others)
