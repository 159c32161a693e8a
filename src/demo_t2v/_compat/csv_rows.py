"""The CSV reader of early releases, superseded by `demo_t2v.data.table.Table`."""

from __future__ import annotations

import csv
from collections.abc import Iterable, Iterator
from pathlib import Path

from demo_t2v.core.atomic_io import describe_os_error

Rows = Iterator[tuple[int, list[str]]]
"""The (line number, cells) pair of every CSV row, including the header and empty rows. A row that
spans several lines has the number of its last line.
"""


def read_rows(file: Path, error_type: type[ValueError]) -> Rows:
    """Yield the rows of a UTF-8 CSV file.

    Raises `error_type` if the file is unreadable, not UTF-8, or not valid CSV.
    """
    try:
        with file.open(encoding="utf-8-sig", newline="") as stream:
            yield from parse_rows(stream, str(file), error_type)
    except OSError as error:
        raise error_type(f"Cannot read {file} ({describe_os_error(error, file)}).") from None
    except UnicodeDecodeError:
        raise error_type(f"{file} is not UTF-8 text. Save it with UTF-8 encoding.") from None


def parse_rows(lines: Iterable[str], name: str, error_type: type[ValueError]) -> Rows:
    """Parse CSV lines into rows. Invalid input raises `error_type`, citing the source `name`."""
    reader = csv.reader(lines, strict=True)
    try:
        for cells in reader:
            yield reader.line_num, cells
    except csv.Error as error:
        where = f"{name}, line {reader.line_num}"
        if "field limit" in str(error):
            limit = f"{csv.field_size_limit():,}"
            raise error_type(
                f"{where} has a cell of more than {limit} characters. Shorten the cell."
            ) from None
        raise error_type(
            f"{where} is not valid CSV ({error}). Escape quotes inside a cell by doubling them."
        ) from None
