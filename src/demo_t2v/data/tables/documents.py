"""Read the rows of JSON, YAML and Parquet files."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, BinaryIO, TextIO

from demo_t2v.core.errors import UserError
from demo_t2v.core.extras import get_install_command
from demo_t2v.core.limits import MAX_YAML_TABLE_LENGTH, MAX_YAML_TABLE_VALUES
from demo_t2v.core.text_files import parse_json_values
from demo_t2v.data.tables.columns import Columns
from demo_t2v.data.tables.records import MEDIA_FILE_NAME, CheckCount, TableRow


def convert_mappings(
    rows: Iterable[dict[str, Any]], name: str, columns: Columns
) -> Iterator[TableRow]:
    """Yield a record for each mapping of column names to values."""
    indices: dict[tuple[str, ...], list[int | None]] = {}
    for number, row in enumerate(rows, start=1):
        header = tuple(row)
        if number == 1:
            columns = columns.adapt([header])
            columns.check_header(header, name)
        if header not in indices:
            indices[header] = columns.find(header)
        values = [None if cell != cell else cell for cell in row.values()]  # pandas writes NaN
        yield TableRow(f"{name}, row {number}", values, number, header, indices[header])


def unwrap_rows(
    rows: Iterator[dict[str, Any]], name: str, columns: Columns, check_count: CheckCount
) -> Iterator[dict[str, Any]]:
    """Yield the rows, unwrapping them if they are nested in an outer object.

    The outer object may store the rows as a list, as one entry per column, or keyed by ID.
    """
    first, following = next(rows, {}), [*islice(rows, 1)]
    rows = chain(following, rows)
    record_lists = [*filter(_is_record_list, first.values())]
    columns = columns.adapt([first, *(records[0] for records in record_lists)])
    found = columns.find(first)
    cells = TableRow(name, [*first.values()], 1, (), found).cells
    # If a caption table is a single JSON object, its keys may be file names without extensions.
    any_key = not columns.are_prompts and not following and found == [None, None]
    if first and not any(cells) and all(_is_table_row(*item, any_key) for item in first.items()):
        for named in chain([first], rows):
            values = [{"prompt": v} if _is_text_list(v) else v for v in named.values()]
            pairs = zip(named, convert_to_rows(values, name), strict=True)
            yield from ({"id": key} | row for key, row in pairs)
        return
    is_row = all(isinstance(cell, str) for cell in cells[: len(columns.select_required(found))])
    if not columns.are_prompts:  # a list of captions is a single cell
        texts = [cell for cell in first.values() if isinstance(cell, str)]
        may_wrap_rows = record_lists and not following
        is_row |= any(map(MEDIA_FILE_NAME.search, texts)) if may_wrap_rows else bool(texts)
    entries = ([*c.values()] if isinstance(c, dict) else c for c in first.values())
    lists = [entry for entry in entries if isinstance(entry, list)]
    if is_row or not lists:
        if first:
            yield first
    elif len(lists) == 1:
        check_count(len(lists[0]))
        yield from convert_to_rows(lists[0], name)
    elif len(lists) == len(first) and len(set(map(len, lists))) == 1:
        check_count(len(lists[0]))
        yield from (dict(zip(first, row, strict=True)) for row in zip(*lists, strict=True))
    else:  # COCO-style annotations have several lists, and only one holds the captions
        nested = [
            records
            for records in filter(_is_record_list, lists)
            if None not in columns.select_required(columns.find(records[0]))
        ]
        yield from convert_to_rows(nested[0], name) if len(nested) == 1 else [first]
    yield from rows


def read_json(text: TextIO, name: str, check_count: CheckCount) -> Iterator[dict[str, Any]]:
    """Yield rows from a JSON array or a sequence of JSON objects.

    A bare string is treated as a row with a single `prompt` column.
    """
    lists = (_as_list(value, check_count) for value in _iter_json_values(text, name))
    yield from convert_to_rows(chain.from_iterable(lists), name)


def _as_list(value: Any, check_count: CheckCount) -> list[Any]:
    rows = value if isinstance(value, list) else [value]
    check_count(len(rows))
    return rows


def convert_to_rows(values: Iterable[Any], name: str) -> Iterator[dict[str, Any]]:
    """Yield dicts unchanged and strings as `{"prompt": ...}`. Raises UserError for other types."""
    for number, row in enumerate(values, start=1):
        row = {"prompt": row} if isinstance(row, str) else row
        if not isinstance(row, dict):
            example = '{"id": "1", "prompt": "a car"}'
            raise UserError(f"{name}, row {number}: Expected a JSON object such as {example}.")
        yield row


def read_yaml(text: TextIO, name: str, check_count: CheckCount) -> Iterator[dict[str, Any]]:
    """Yield rows from a YAML list or a single YAML mapping. Raises UserError on failure."""
    from demo_t2v.config.yaml_parser import parse_yaml  # pydantic is slow to import

    document = text.read(MAX_YAML_TABLE_LENGTH + 1)
    content = parse_yaml(document, name, MAX_YAML_TABLE_VALUES, MAX_YAML_TABLE_LENGTH)
    if content is not None:
        yield from convert_to_rows(_as_list(content, check_count), name)


def _iter_json_values(text: TextIO, name: str) -> Iterator[Any]:
    """Yield consecutive JSON values, each of which may span several lines."""
    for line_index, line in enumerate(text):
        if not line.strip():
            continue
        try:
            value = json.loads(line.strip().removesuffix(","))
        except (ValueError, RecursionError):  # the value continues on a later line
            yield from parse_json_values("\n" * line_index + line + text.read(), name)
            return
        yield value


def read_parquet(stream: BinaryIO, name: str, check_count: CheckCount) -> Iterator[dict[str, Any]]:
    """Yield the rows of a Parquet file. Raises UserError on failure."""
    try:
        from pyarrow import ArrowException, parquet
    except ImportError:
        raise UserError(
            f"Reading {name} requires pyarrow. Install it with: {get_install_command('cluster')}"
        ) from None
    try:
        file = parquet.ParquetFile(stream)
        check_count(file.metadata.num_rows)
        for batch in file.iter_batches():
            yield from batch.to_pylist()
    except (ArrowException, OSError):
        raise UserError(f"Cannot read {name} as Parquet. The file may be corrupt.") from None


def _is_table_row(key: Any, value: Any, any_key: bool) -> bool:
    """Return True if a JSON entry is a table row.

    An entry is a row if its value is an object, or if it maps a number or file name to text.
    """
    if isinstance(value, dict):
        return True
    texts = [value] if isinstance(value, str) else value
    if not _is_text_list(texts):
        return False
    is_id = re.fullmatch(r"\d+|.+\.\w{2,4}", str(key)) is not None
    return is_id or (any_key and not any(map(MEDIA_FILE_NAME.search, texts)))


def _is_text_list(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(item, str) for item in value)


def _is_record_list(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and isinstance(value[0], dict)
