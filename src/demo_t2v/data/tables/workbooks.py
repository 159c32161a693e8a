"""Read a worksheet from an Excel or LibreOffice workbook.

Calamine reads the values of all formats, but returns error cells as empty. The much slower openpyxl
recovers the errors of xlsx and xlsm files.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any, BinaryIO, Final
from xml.etree import ElementTree
from zipfile import BadZipFile, ZipFile

from demo_t2v.core.errors import UserError, summarize_error
from demo_t2v.core.extras import get_install_command
from demo_t2v.core.messages import get_rank_zero_logger, inform, quote_value

_ENCRYPTED: Final = "EncryptedPackage".encode("utf-16-le")
"""Name of the internal stream whose presence indicates that a workbook is password-protected."""
_ERROR_OR_FORMULA: Final = re.compile(rb"""t=["']e["']|[<:]f[\s/>]""")
"""Matches the XML of an error cell or a formula."""
NO_RESULT: Final = "#NO_RESULT!"
"""Stands for a formula without a stored result. It is an error only in a column that is used."""
_ROUNDED_FROM: Final = 1e16
"""Workbooks store numbers as doubles, so integers of this size have lost their last digits."""
_ODS: Final = "{urn:oasis:names:tc:opendocument:xmlns:table:1.0}"
"""The XML namespace of the tables in an ODS file."""
_log = get_rank_zero_logger(__name__)

Position = tuple[int, int]
"""The zero-based row and column of a cell."""


@dataclass(frozen=True)
class Worksheet:
    """The cells of a sheet, and the first and last position of each merged range."""

    rows: list[list[Any]]
    merged: Sequence[tuple[Position, Position]] = ()
    is_only_sheet: bool = True
    error_lines: Collection[int] = ()
    """The 1-based numbers of the rows that contain nothing but error cells."""
    unfilled: Sequence[tuple[Position, Position]] = ()
    """The merged ranges of an ODS file, which are refused instead of filled."""

    def fill_merged_cells(self, first_row: int) -> list[list[Any]]:
        """Return the rows with each merged value repeated down the first column of its range.

        Ranges that start above `first_row` belong to the title or header and are ignored.
        """
        rows = [[*row] for row in self.rows]
        for (top, left), (bottom, _) in self.merged:
            if first_row <= top < len(rows) and left < len(rows[top]):
                for row in rows[top + 1 : bottom + 1]:
                    row[left] = rows[top][left]
        return rows

    def list_unfilled_cells(self, first_row: int) -> list[tuple[int, int]]:
        """List the column and line of each `unfilled` value that a non-blank row below it lacks."""
        return [
            (left, top + 1)
            for (top, left), (bottom, _) in self.unfilled
            if first_row <= top < len(self.rows)
            and left < len(self.rows[top])
            and self.rows[top][left] != ""
            and any(cell != "" for row in self.rows[top + 1 : bottom + 1] for cell in row)
        ]


def convert_to_csv_value(cell: Any) -> Any:
    """Convert a cell to the text that a CSV export contains. Rounded integers remain floats."""
    if isinstance(cell, bool):
        return str(cell).upper()
    if isinstance(cell, float) and cell.is_integer():
        return str(int(cell)) if abs(cell) < _ROUNDED_FROM else cell
    return str(cell)


def read_worksheet(stream: BinaryIO, name: str) -> Worksheet:
    """Read the first visible, non-empty sheet. Raises UserError on failure."""
    try:
        from python_calamine import (
            CalamineError,
            CalamineWorkbook,
            MergedCellsNotSupported,
            PasswordError,
            SheetVisibleEnum,
        )
    except ImportError:
        raise UserError(
            f"Reading the Excel workbook {name} requires an optional dependency. Save the file as "
            f"CSV, or run: {get_install_command('excel')}"
        ) from None
    title = ""
    sheet = Worksheet([])
    try:
        book = CalamineWorkbook.from_filelike(stream)
        titles = [s.name for s in book.sheets_metadata if s.visible == SheetVisibleEnum.Visible]
        for title in titles:
            try:
                content = book.get_sheet_by_name(title, load_merged_cells=True)
                merged = content.merged_cell_ranges or ()
            except MergedCellsNotSupported:  # such as in an ODS file
                content, merged = book.get_sheet_by_name(title, load_merged_cells=False), ()
            rows = content.to_python(skip_empty_area=False)
            sheet = Worksheet(rows, merged, len(titles) == 1)
            if any(map(any, rows)):
                break
        sheet = replace(sheet, unfilled=[*_iter_merged_ods_rows(stream, title)])
    except (CalamineError, OSError, BadZipFile, ElementTree.ParseError, ValueError) as error:
        stream.seek(0)
        if isinstance(error, PasswordError) or _ENCRYPTED in stream.read():
            raise UserError(f"{name} is password-protected. Save it without a password.") from None
        raise UserError(f"Cannot read {name} as a workbook ({error}). Save it as CSV.") from None
    if len(titles) > 1:
        inform(f"{name} has several sheets. Only {quote_value(title)} is read.")
    errors = _find_error_cells(stream, name, title)
    rows = sheet.rows
    if errors:  # calamine omits the empty cells after the last value
        width = max([*map(len, rows), *(column + 1 for _, column in errors)])
        rows += [[]] * (max(row for row, _ in errors) + 1 - len(rows))
        rows = [row + [""] * (width - len(row)) for row in rows]
    lines = {row + 1 for row, _ in errors if not "".join(map(str, rows[row])).strip()}
    for (row, column), error_value in errors.items():
        rows[row][column] = error_value
    return replace(sheet, rows=rows, error_lines=lines)


def _iter_merged_ods_rows(stream: BinaryIO, title: str) -> Iterator[tuple[Position, Position]]:
    """Yield the first column of each range of an ODS sheet that spans several rows."""
    stream.seek(0)
    if stream.read(2) != b"PK":
        return
    with ZipFile(stream) as archive:
        content = archive.read("content.xml") if "content.xml" in archive.namelist() else b""
    if b"number-rows-spanned" not in content:
        return
    tables = ElementTree.fromstring(content).iter(f"{_ODS}table")
    sheets = (table for table in tables if table.get(f"{_ODS}name") == title)
    top = 0
    for row in (row for sheet in sheets for row in sheet.iter(f"{_ODS}table-row")):
        left = 0
        for cell in row:
            height = int(cell.get(f"{_ODS}number-rows-spanned", 1))
            copies = int(cell.get(f"{_ODS}number-columns-repeated", 1))
            if height > 1:
                for column in range(left, left + copies):
                    yield (top, column), (top + height - 1, column)
            left += copies
        top += int(row.get(f"{_ODS}number-rows-repeated", 1))


def _find_error_cells(stream: BinaryIO, name: str, title: str) -> dict[Position, str]:
    """Return the errors in a sheet's cells. A formula without a stored result counts as one."""
    errors = {}
    blank = set()
    try:
        if not title or not _has_errors_or_formulas(stream):
            return {}
        for cell in _iter_cells(stream, title, data_only=True):
            if cell.data_type == "e" and cell.value:
                errors[cell.row - 1, cell.column - 1] = cell.value
            elif cell.data_type == "n" and cell.value is None:
                blank.add(cell.coordinate)
        cells = _iter_cells(stream, title, data_only=False) if blank else ()
        formulas = [cell for cell in cells if cell.data_type == "f" and cell.coordinate in blank]
    except Exception as error:  # openpyxl raises many types, even for styles that it does not know
        advice = "Save the file as CSV"
        if isinstance(error, ImportError):
            advice = f"Run `{get_install_command('excel')}`"
        _log.warning(
            f"{name}: Cells with errors such as #REF! are read as empty "
            f"({summarize_error(error)}). {advice} to have them reported."
        )
        return {}
    if formulas:
        _log.warning(
            f"{name}, row {formulas[0].row}: The formula in {formulas[0].coordinate} has no stored "
            f"result and is read as {NO_RESULT} ({len(formulas):,} in total). Open the workbook "
            "in Excel or LibreOffice and save it."
        )
    return errors | {(cell.row - 1, cell.column - 1): NO_RESULT for cell in formulas}


def _has_errors_or_formulas(stream: BinaryIO) -> bool:
    """Return True if the workbook is an xlsx or xlsm file that openpyxl needs to inspect."""
    stream.seek(0)
    if stream.read(2) != b"PK":
        return False
    with ZipFile(stream) as archive:
        parts = [part for part in archive.namelist() if re.fullmatch(r"xl/.*sheet.*\.xml", part)]
        return any(_ERROR_OR_FORMULA.search(archive.read(part)) for part in parts)


def _iter_cells(stream: BinaryIO, title: str, data_only: bool) -> Iterator[Any]:
    """Yield the stored cells of a sheet, with the results of formulas if `data_only` is set."""
    from openpyxl import load_workbook
    from openpyxl.cell.read_only import EMPTY_CELL

    with (
        warnings.catch_warnings(action="ignore"),  # about features that saving would lose
        closing(load_workbook(stream, read_only=True, data_only=data_only)) as book,
    ):
        sheet = book[title]
        sheet.reset_dimensions()  # some programs store a wrong size
        for row in sheet.iter_rows():
            yield from (cell for cell in row if cell is not EMPTY_CELL)
