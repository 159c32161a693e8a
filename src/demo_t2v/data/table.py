"""Reads tables row by row: CSV and similar text, workbooks, JSON and Parquet."""

from __future__ import annotations

import csv
import io
import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, islice, pairwise
from typing import Any, BinaryIO, Final, NamedTuple, TextIO

from demo_t2v.core.errors import UserError
from demo_t2v.core.launch import rank
from demo_t2v.core.messages import quoted
from demo_t2v.core.text_files import open_text, unfenced
from demo_t2v.data.file_types import TABLES as TABLES
from demo_t2v.data.table_formats import as_rows, read_json, read_parquet, read_workbook, read_yaml

_SEPARATORS: Final = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars"}
_WORKBOOK: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_JSON: Final = re.compile(r'\s*[\[{]\s*["\'\[{\]}]')
"""The start of JSON, or of a list in Python, but not of a prompt such as `{big|small} car`."""
_NO_TEXT: Final = re.compile(r"\s*+(#(?=[\s#]|$)|//(?!\S*/)|```|~~~|[|+:=*_\s-]{3,}$)")
"""The start of a comment or heading, a code fence, or a line of dashes."""
_DASHES: Final = re.compile(r"(?=[|:+\s]*[=-])[|:+=\s-]+$")
"""The line of dashes below the header of a Markdown table."""
_BULLETS: Final = (
    r"[-*+>\xb7\u2013\u2014\u2022\u2023\u25a0-\u25ff\u2610-\u2612\u2713\u2714\uf0b7]|o(?=\t)"
)
"""Those of editors, word processors (a private letter, an `o` before a tab) and notes."""
_MARKER: Final = re.compile(
    rf"(?:{_BULLETS}|(?:[Pp]rompt )?\(?(\d{{1,6}})(?:[.):]|(?=\t)))\s+(?:\[[ xX]\]\s+)?"
)
"""The bullet, the number or the box before an item of a list."""
_BOLD: Final = re.compile(r"\*\*(\S.*?)\*\*")
"""Bold type of Markdown."""
_CLIP: Final = re.compile(r"\.(avi|gif|jpe?g|m4v|mkv|mov|mp4|png|webm|webp)\s*$", re.IGNORECASE)
"""The end of a cell that is no name of a column, but a video or a picture."""
_IN_QUOTES: Final = re.compile(
    r"""(?:"((?:[^"]|"")+)"|'([^']+)'|[\u201c\u201e\xab]([^\u201c-\u201e\xab\xbb]+)[\u201c\u201d\xbb]),?"""
)
"""An item in quotes, perhaps with the comma of a list behind them."""
_SHEET_ERROR: Final = re.compile(
    r"\s*(#[\u00a1\u00bf]?[A-Z\xc0-\xde][A-Z\xc0-\xde/0_]*[!?]|#N/[A-Z]|#NV|Err:\d{3})\s*"
)
"""What spreadsheets write into a cell that they cannot compute, such as #REF!"""
_BAR: Final = "\ue000"
"""A bar within a cell, while bars separate cells."""
_ABOVE: Final = 20
"""Rows that may stand above the names of the columns."""
_log = logging.getLogger(__name__)


class Row(NamedTuple):
    """A row that is not blank."""

    where: str
    """Its place, for a message: `a.csv, row 2 (line 3)`."""
    cells: Sequence[Any]
    """One for each wanted column; None where the row has none."""
    number: int
    """Its number from 1 on, which counts comments, too."""


class TableColumn(NamedTuple):
    """A column that a reader wants."""

    names: Sequence[str]
    """Its possible names, the likeliest first, as `normal` writes them."""
    required: bool = False


def normal(name: str) -> str:
    """A column's name in small letters, with `_` for spaces and dashes."""
    return re.sub(r"[\s_-]+", "_", name.strip(" \t\r\n\ufeff\"'#:*").casefold())


@dataclass(frozen=True)
class Table:
    """The wanted columns of a table.

    The content tells the format, the encoding and the separator. Names of columns count without
    letter case, and with spaces or dashes as underscores. A title may stand above them, and blank
    rows, comments, code fences and lines of dashes anywhere. A comment begins with `#` or `//` and
    a space.
    """

    name: str
    """The name of the table in messages."""
    columns: Sequence[TableColumn]
    free: bool = False
    """Whether the first column may have separators without quotes if it is the last one of the
    table."""
    listed: bool = False
    """Whether a text without a header is a list, whose lines are the first column."""
    name_unused: bool = False
    """Whether a warning names the columns that are not used."""
    others: Sequence[TableColumn] = ()
    """The same columns by other names, for a table that lacks one of `columns`."""

    def rows(self, stream: BinaryIO) -> Iterator[Row]:
        """The rows of a seekable stream.

        A row whose required cell is an error of a spreadsheet is left out, with a warning. Raises
        UserError for a table that cannot be read or lacks a required column, and for a row with
        more cells than there are columns.
        """
        for row in self._rows(stream):
            if not any(map(_SHEET_ERROR.fullmatch, map(str, row.cells))):
                yield row
                continue
            errors = {
                place: found[1]
                for place, cell in enumerate(row.cells)
                if isinstance(cell, str) and (found := _SHEET_ERROR.fullmatch(cell))
            }
            required = [text for place, text in errors.items() if self.columns[place].required]
            if required:
                if rank() == 0:
                    _log.warning("%s: left out; a cell is %s", row.where, required[0])
            elif others := [place for place, text in errors.items() if text != "#N/A"]:
                name, right = self.columns[others[0]].names[0], "correct the cell or empty it"
                raise UserError(f"{row.where}: column `{name}` is {errors[others[0]]}; {right}")
            else:
                cells = [None if place in errors else cell for place, cell in enumerate(row.cells)]
                yield row._replace(cells=cells)

    def _rows(self, stream: BinaryIO) -> Iterator[Row]:
        start = stream.read(4)
        stream.seek(0)
        if start in _WORKBOOK:
            return self._sheet(read_workbook(stream, self.name))
        if start == b"PAR1":
            return self._objects(read_parquet(stream, self.name))
        text = open_text(stream, self.name)
        first = text.read(1000)
        text.seek(0)
        if "```" in first or "~~~" in first:
            text = self._unfenced(text.read())
            first = text.read(1000)
            text.seek(0)
        if self.name.lower().endswith((".yaml", ".yml")):
            return self._objects(self._unwrapped(read_yaml(text, self.name)))
        is_json = self.name.lower().endswith((".json", ".jsonl"))
        if is_json or _JSON.match(first) or (not self.listed and first.lstrip()[:1] in ("{", "[")):
            return self._objects(self._unwrapped(read_json(text, self.name)))
        return self._delimited(text)

    def _unfenced(self, text: str) -> TextIO:
        """The table between code fences, on the same lines; a list of texts as it is."""
        inner = unfenced(text)
        head = inner.splitlines(keepends=True)[:_ABOVE]
        is_table = not self.listed or _JSON.match(inner) or self._header(head)[0] is not None
        return io.StringIO(inner if is_table else text, newline="")

    def _find(self, header: Iterable[Any]) -> list[int | None]:
        """The position of each wanted column; a name belongs to the first that may have it."""
        names = [normal(_text(cell)) for cell in header]
        found = _places(names, self.columns)
        return found if self._is_complete(found) else _places(names, self.others or self.columns)

    def _is_complete(self, found: Sequence[int | None]) -> bool:
        pairs = zip(self.columns, found, strict=True)
        return not any(column.required and place is None for column, place in pairs)

    def _accept(self, header: Sequence[Any], found: Sequence[int | None]) -> None:
        """Raise UserError for a header without a required column; name the unused ones."""
        for column, place in zip(self.columns, found, strict=True):
            if column.required and place is None:
                names, needed = ", ".join(filter(None, map(_text, header))), f"`{column.names[0]}`"
                if not names:
                    raise UserError(f"{self.name}: is empty; it needs a column {needed}")
                raise UserError(
                    f"{self.name}: has no column {needed}; the columns are {names:.100}"
                )
        unused = [_text(cell) for place, cell in enumerate(header) if place not in found]
        if self.name_unused and any(unused) and rank() == 0:
            names = ", ".join(f"`{cell}`" for cell in unused if cell)
            _log.warning("%s: not used: column %s", self.name, names)

    def _objects(self, rows: Iterable[Mapping[str, Any]]) -> Iterator[Row]:
        """Rows that name their own cells."""
        places: dict[tuple[str, ...], list[int | None]] = {}
        for number, row in enumerate(rows, start=1):
            header = tuple(row)
            if header not in places:
                places[header] = self._find(header)
                if number == 1:
                    self._accept(header, places[header])
            values = [None if cell != cell else cell for cell in row.values()]  # NaN, of pandas
            cells = _pick(values, places[header])
            yield Row(f"{self.name}, row {number}", cells, number)

    def _unwrapped(self, rows: Iterator[dict[str, Any]]) -> Iterator[dict[str, Any]]:
        """The rows, also of an object that has them as a list, as a list a column, or by id."""
        first = next(rows, {})
        found = _pick([*first.values()], self._find(first))
        pairs = zip(self.columns, found, strict=True)
        is_row = all(isinstance(cell, str) for column, cell in pairs if column.required)
        if first and not any(found) and all(_is_named_row(*item) for item in first.items()):
            for named in chain([first], rows):
                values = as_rows(named.values(), self.name)
                yield from ({"id": key} | row for key, row in zip(named, values, strict=True))
            return
        columns = [[*c.values()] if isinstance(c, dict) else c for c in first.values()]
        held = [cells for cells in columns if isinstance(cells, list)]
        if is_row or not held:
            yield from [first] if first else []
        elif len(held) == 1:
            yield from as_rows(held[0], self.name)
        elif len(held) == len(first) and len(set(map(len, held))) == 1:
            yield from (dict(zip(first, cells, strict=True)) for cells in zip(*held, strict=True))
        else:
            yield first
        yield from rows

    def _sheet(self, rows: Sequence[Sequence[Any]]) -> Iterator[Row]:
        """Rows of a workbook."""
        filled = [(line, row) for line, row in enumerate(rows, start=1) if any(map(_text, row))]
        headers = [self._find(row) for _, row in filled[:_ABOVE]]
        first = next((n for n, found in enumerate(headers) if self._is_complete(found)), 0)
        header = filled[first][1] if filled else ()
        found = self._find(header)
        self._accept(header, found)
        comments: list[int] = []
        for number, (line, row) in enumerate(filled[first + 1 :], start=1):
            if _NO_TEXT.match(" ".join(filter(None, map(_text, row)))):
                comments.append(line)
                continue
            yield Row(f"{self.name}, row {number} (line {line})", _pick(row, found), number)
        self._count_comments(comments)

    def _delimited(self, text: TextIO) -> Iterator[Row]:
        """Rows of lines whose cells a comma, a semicolon, a tab or a bar separates."""
        head = [*islice(text, _ABOVE)]
        place, mark, header = self._header(head)
        is_text = _filled(header) == 1 and " " in "".join(header).strip()  # and no column's name
        if place is None and (self.listed or (self.free and is_text)):
            if not self.listed and rank() == 0:
                _log.warning("%s: has no names of columns; each line is a text", self.name)
            yield from self._list([*head, *text])
            return
        found = self._find(header)
        self._accept(header, found)
        above = 0 if place is None else place + 1
        joins = self.free and found[0] == len(header) - 1
        names = [*map(normal, header)]
        number = 0
        comments: list[int] = []
        for line, cells, record in _records(chain(head[above:], text), mark, self.name, above):
            if not "".join(cells).strip():
                continue
            number += 1
            where = f"{self.name}, row {number} (line {line})"
            if mark == "|" and _DASHES.match(record[0]):
                continue
            if header[-1] in cells[-1] and [*map(normal, cells)] == names:  # of joined files
                comments.append(line)
                continue
            if _NO_TEXT.match(record[0]) or (mark == "|" and "|" not in "".join(record)):
                comments.append(line)
                continue
            while len(cells) > len(header) and not cells[-1].strip():
                cells.pop()
            torn = len(cells) <= len(header) and self.free and _looks_torn(record, mark)
            if len(cells) > len(header) and joins:
                cells[len(header) - 1 :] = [mark.join(_split(record, mark)[len(header) - 1 :])]
            if len(cells) > len(header):
                raise UserError(
                    f"{where}: has {len(cells)} columns, not {len(header)}; "
                    f"quote cells with {_SEPARATORS[mark]}"
                )
            if torn and rank() == 0:
                _log.warning(
                    "%s: %s is read as `%s`; if it belongs to the text before it, quote that text",
                    where,
                    quoted(cells[-1]),
                    header[len(cells) - 1].strip(),
                )
            yield Row(where, _pick(cells, found), number)
        self._count_comments(comments)

    def _count_comments(self, lines: Sequence[int]) -> None:
        """Log how many lines have no text of the table."""
        if lines and rank() == 0:
            count = f"{len(lines)} line{'s' * (len(lines) > 1)}"
            what = "without texts: comments, headings or code fences"
            _log.warning("%s: left out %s %s, from line %d on", self.name, count, what, lines[0])

    def _header(self, lines: Sequence[str]) -> tuple[int | None, str, list[str]]:
        """The position of the header, its separator and its names.

        If no line has all required names, the position is None, and the names are the likeliest. A
        table that begins with a file and its text has the wanted columns, and its header is at -1.
        """
        marks, names = [*_SEPARATORS], [""]
        for place, line in enumerate(lines):
            is_title = line.rstrip().endswith(":") or _NO_TEXT.match(line)
            if self.listed and (is_title or (_filled(names) and line.lstrip()[:1] != "|")):
                continue  # below a text of a list, only a Markdown table has a header
            if said := re.fullmatch(r'"?sep=(.)"?\s*', line, re.IGNORECASE):
                marks = [said[1]]
                continue
            ways = [_split([line], mark) for mark in marks]
            for mark, cells in zip(marks, ways, strict=True):
                found = self._find(cells)
                sure = normal(cells[found[0] or 0]) == self.columns[0].names[0]
                if self._is_complete(found) and (sure or not self.listed or None not in found[:2]):
                    return place, mark, cells
                if len(cells) == len(self.columns) == 2 and _CLIP.search(cells[0]):
                    return -1, mark, [column.names[0] for column in self.columns]
            names = names if is_title else max([names, *ways], key=_filled)
            if _filled(names) > 1 and not self.listed:
                break
        return None, ",", names

    def _list(self, lines: Iterable[str]) -> Iterator[Row]:
        """Rows of lines that are one text each, without bullets, numbers and quotes of a list.

        Comments, headings and code fences are no rows, nor is a line with a colon at its end above
        an item or a fence. Nor are texts that an empty line parts from the only list.
        """
        filled = [(line, text) for line, text in enumerate(lines, start=1) if text.strip()]
        texts = [_BOLD.sub(r"\1", text.strip()) for _, text in filled]
        starts = [_MARKER.match(text) for text in texts]
        numbers = [int(start[1]) for start in starts if start and start[1]]
        if any(one not in (1, before + 1) for before, one in pairwise([0, *numbers])):
            starts = [start if start and not start[1] else None for start in starts]
        others = [None] * (len(self.columns) - 1)
        comments = {place for place, text in enumerate(texts) if _NO_TEXT.match(text)}
        comments |= {
            place
            for place, text in enumerate(texts[:-1])
            if text.endswith(":")
            and (starts[place + 1] or place + 1 in comments or self._find([text])[0] == 0)
        }
        items = [place for place, start in enumerate(starts) if start]
        talk = {place for place, start in enumerate(starts) if not start} - comments
        edges = [(items[0] - 1, items[0]), (items[-1], items[-1] + 1)] if items else []
        apart = all(
            filled[after][0] - filled[before][0] > 1
            for before, after in edges
            if {before, after} & talk
        )
        if len(items) > 1 and apart and not any(items[0] < place < items[-1] for place in talk):
            comments |= talk  # of a chat program, above and below its list
        for place, text in enumerate(texts):
            if place in comments:
                continue
            if start := starts[place]:
                text = text[start.end() :]
            if inner := _IN_QUOTES.fullmatch(text):
                text = "".join(filter(None, inner.groups())).replace('""', '"')
            yield Row(f"{self.name}, line {filled[place][0]}", [text, *others], place + 1)
        self._count_comments([filled[place][0] for place in sorted(comments)])


def _is_named_row(key: Any, value: Any) -> bool:
    """Whether an entry of an object is a row by its id, which is a number or a file for a text."""
    is_id = re.fullmatch(r"\d+|.+\.\w{2,4}", str(key))
    return isinstance(value, dict) or (isinstance(value, str) and is_id is not None)


def _places(names: Sequence[str], columns: Iterable[TableColumn]) -> list[int | None]:
    found: list[int | None] = []
    for column in columns:
        places = [names.index(name) for name in column.names if name in names]
        found.append(next((place for place in places if place not in found), None))
    return found


def _pick(cells: Sequence[Any], places: Iterable[int | None]) -> list[Any]:
    length = len(cells)
    return [None if place is None or place >= length else cells[place] for place in places]


def _text(cell: Any) -> str:
    return "" if cell is None else str(cell).strip()


def _filled(cells: Iterable[Any]) -> int:
    return sum(bool(_text(cell)) for cell in cells)


def _split(record: Iterable[str], mark: str) -> list[str]:
    """The cells of one record, with the space and the curly quotes round them."""
    try:
        return next(csv.reader(record, delimiter=mark), []) or [""]
    except csv.Error:
        return [""]


def _records(
    lines: Iterable[str], mark: str, name: str, above: int
) -> Iterator[tuple[int, list[str], list[str]]]:
    r"""Each record with its last line's number, as cells and as lines.

    Curly quotes round a whole cell count as straight ones, and space before a quote as none.
    Between bars, `\|` is a bar, as in Markdown. Raises UserError for text that is no CSV.
    """
    record: list[str] = []
    curly = re.compile(rf"(^|{re.escape(mark)})\s*[“”„«]([^“”„«»]*)[“”»]\s*(?={re.escape(mark)}|$)")

    def straight(found: re.Match[str]) -> str:
        return found[1] + '"' + found[2].replace('"', '""') + '"'

    def kept() -> Iterator[str]:
        for line in lines:
            line = line.replace(r"\|", _BAR) if mark == "|" else line
            record.append(line)
            yield line if line.isascii() else curly.sub(straight, line)

    reader = csv.reader(kept(), delimiter=mark, skipinitialspace=True, strict=True)
    while True:
        record.clear()
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            where = f"{name}, line {above + reader.line_num}"
            if literal := _literal(record, mark):
                yield above + reader.line_num, literal, record
                continue
            if "field limit" in str(error):
                most = f"{csv.field_size_limit():,}"
                problem = f"has a cell of more than {most} characters; shorten it"
            else:
                problem = f"is not valid CSV ({error}); double inner quotes"
            raise UserError(f"{where}: {problem}") from None
        if mark == "|":
            cells = [cell.replace(_BAR, "|") for cell in cells]
        yield above + reader.line_num, cells, record


def _literal(record: Sequence[str], mark: str) -> list[str] | None:
    """The cells of a line in which quotes after a space are part of a text: `1, "Hi" he says`."""
    try:
        (cells,) = csv.reader(record, delimiter=mark, strict=True)
    except (csv.Error, ValueError):
        return None
    return cells


def _looks_torn(record: Sequence[str], mark: str) -> bool:
    """Whether only the last cell begins with a space, as the rest of a sentence does."""
    line = record[0]
    if len(record) > 1 or re.search('["\u201c\u201d\u201e\xab]', line) or f"{mark} " not in line:
        return False
    *others, last = line.split(mark)
    return len(others) > 1 and last.startswith(" ") and not any(c.startswith(" ") for c in others)
