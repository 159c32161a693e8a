"""Pair videos with the rows of a table that has a path column."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain, islice, zip_longest
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.errors import ClipError, UserError
from demo_t2v.core.messages import format_examples, warn_once
from demo_t2v.core.path_checks import describe_os_error
from demo_t2v.core.text_files import EncodingError
from demo_t2v.data.pairing.cells import Cells, format_path
from demo_t2v.data.pairing.columns import (
    PathColumn,
    choose_caption_column,
    choose_path_column,
    format_names,
    is_text,
)
from demo_t2v.data.pairing.errors import AmbiguityError, CodePageError, MissingCaptionsError
from demo_t2v.data.pairing.finder import Lookup, VideoFinder, normalize_name
from demo_t2v.data.pairing.pairs import (
    PairingOptions,
    PairingResult,
    VideoCaptionPair,
    parse_captions,
)
from demo_t2v.data.pairing.row_numbers import UnreadColumns
from demo_t2v.data.pairing.time_ranges import RangeReader
from demo_t2v.data.tables import Columns, TableRow, iter_records, normalize_column_name
from demo_t2v.data.tables.columns import CAPTION_COLUMNS, PATH_COLUMNS, TEXT_COLUMNS
from demo_t2v.data.tables.records import (
    describe_merged_cell,
    get_spreadsheet_error,
    warn_about_spreadsheet_error,
)
from demo_t2v.data.video.sampling import TimeRange

SAMPLE_ROWS: Final = 1000
"""Number of rows at the top of a table that are used to choose the columns."""
_PARTS: Final = ("content", "motion")
_MAX_ERROR_LENGTH: Final = 32
"""Maximum length of a spreadsheet error such as `#REF!`."""


def read_records(file: Path, options: PairingOptions) -> Iterator[TableRow]:
    """Stream the rows of a table or the lines of a list. Raises ClipError if it is unreadable."""
    path = (options.path_column or "").rpartition("/")[2]
    names = [
        [*filter(None, [normalize_column_name(requested)]), *known]
        for requested, known in (
            (options.caption_column or "", CAPTION_COLUMNS),
            (path, PATH_COLUMNS),
        )
    ]
    try:
        with file.open("rb") as stream:
            yield from iter_records(stream, str(file), Columns(names, are_prompts=False))
    except OSError as error:
        raise ClipError(f"Cannot read {file}: {describe_os_error(error, file)}.") from None
    except EncodingError as error:
        raise CodePageError(str(error)) from None
    except UserError as error:
        raise ClipError(str(error)) from None


def collect_columns(records: Sequence[TableRow]) -> Cells:
    """Transpose records into columns, allowing for JSON records that have different keys."""
    names = {header: _normalize_header(header) for header in {r.header for r in records}}
    columns: dict[str, list[Any]] = {
        name: [None] * len(records)
        for header in dict.fromkeys(record.header for record in records)
        for name in names[header]
    }
    for row, record in enumerate(records):
        for name, cell in zip(names[record.header], record.values, strict=False):
            columns[name][row] = cell
    return columns


def _normalize_header(header: Sequence[Any]) -> list[str]:
    """Return unique column names. Blank and repeated names are replaced by the column number."""
    names = [normalize_column_name(str(name)) for name in header] or ["file", "caption"]
    return [
        name if name and name not in names[:index] else str(index + 1)
        for index, name in enumerate(names)
    ]


def _map_to_written_names(header: Sequence[Any]) -> dict[str, str]:
    """Map each normalized name to the name as written, whose capitals separate its words."""
    return dict(zip_longest(_normalize_header(header), map(str, header), fillvalue=""))


def pair_with_table(
    table: str,
    records: Iterable[TableRow],
    finder: VideoFinder | None,
    options: PairingOptions,
    probe: bool = False,
) -> PairingResult | None:
    """Pair each row with the file it refers to, or return None if there is no path column."""
    records = iter(records)
    sample = [*islice(records, SAMPLE_ROWS)]
    if not sample[0].header:
        options = replace(options, path_column=None, caption_column=None)
    elif finder and _is_data_row(sample[0].header, finder):
        numbers = tuple(str(index + 1) for index in range(len(sample[0].header)))
        first = TableRow(f"{table}, row 1", sample[0].header, 1, numbers, merged=sample[0].merged)
        sample = [first, *(_renumber_row(record, numbers) for record in sample)]
        records = (_renumber_row(record, numbers) for record in records)
    path = choose_path_column(table, collect_columns(sample), finder, options.path_column, probe)
    if path is None:
        return None
    is_training = not (finder and finder.has_selected_clips)
    reader = RowReader(table, sample, path.names, options, is_training)
    method = table
    if sample[0].header:
        hint = f"; --path-column selects {format_names(path.rivals)} instead" if path.rivals else ""
        method += f" (paths in `{'/'.join(path.names)}`, {reader.describe()}{hint})"
    matched = _resolve_pair_paths(
        table, reader.read(sample[row] for row in path.match.files), path, finder
    )
    example = next((pair for pair in matched if pair.captions), None)
    if example is None and path.match.files:
        example = VideoCaptionPair(next(iter(path.match.files.values())), ())
    pairs = _resolve_pair_paths(table, reader.read(chain(sample, records), warn=True), path, finder)
    if "model_hash" in sample[0].header:  # in a manifest of `generate`, the last record counts
        pairs = [*{pair.key: pair for pair in pairs}.values()]
    return PairingResult(method, pairs, example)


def _is_data_row(header: Sequence[str], finder: VideoFinder) -> bool:
    """Return True if the presumed header is actually the first data row."""
    if {*_normalize_header(header)} & {*PATH_COLUMNS, *CAPTION_COLUMNS}:
        return False
    return any(finder.search([str(cell).strip()]).files for cell in header)


def _renumber_row(record: TableRow, header: tuple[str, ...]) -> TableRow:
    """Return a row as it is counted if the presumed header is the first data row."""
    number = record.number + 1
    where = record.where.replace(f", row {record.number} (", f", row {number} (")
    return record._replace(where=where, number=number, header=header)


class RowReader:
    """Chooses a table's caption column and converts its records to video-caption pairs."""

    def __init__(
        self,
        table: str,
        sample: Sequence[TableRow],
        path: Sequence[str],
        options: PairingOptions,
        is_training: bool = False,
    ) -> None:
        self._table, self._path = table, path
        columns = collect_columns(sample)
        self._needs_captions = options.default_caption is None
        self._text_parts = [name for name in _PARTS if any(map(is_text, columns.get(name, ())))]
        """In the other parts, only cells with text count, since `motion` may be a score."""
        written: dict[str, str] = {}
        for header in dict.fromkeys(record.header for record in sample):
            written |= _map_to_written_names(header)
        self.ranges = RangeReader(columns, written, options.time_columns if is_training else "none")
        try:
            self._caption, self._alternatives = choose_caption_column(table, columns, path, options)
        except MissingCaptionsError:
            # With a default caption, a table may give only the times.
            has_times = self.ranges.names or (
                self.ranges.is_detected and UnreadColumns(written, path, caption=-1).times
            )
            if self._needs_captions or not (path and has_times):
                raise
            self._caption, self._alternatives = None, []
        self._keeps_error_rows = is_training and self._needs_captions and bool(path)

    def describe(self) -> str:
        """Describe the chosen caption column and its alternatives."""
        names = [self._caption] if self._caption else self._text_parts
        others = format_names(self._alternatives)
        hint = f"; --caption-column selects {others} instead" if others else ""
        times = f"times in {format_names(self.ranges.names)}, " if self.ranges.names else ""
        return f"{times}captions in {format_names(names)}{hint}" if names else f"{times}no captions"

    def read(self, records: Iterable[TableRow], warn: bool = False) -> Iterator[VideoCaptionPair]:
        """Yield a video-caption pair for each record and time range.

        A record with a spreadsheet error is skipped. If that loses a training clip, the record gets
        a `problem` instead.
        """
        header, uncaptioned = None, []
        for record in records:  # keep this loop fast: tables can have 10 million rows
            if record.header != header:
                header = record.header
                written = _map_to_written_names(header)
                *folders, path, caption, content, motion = self._find_indices([*written])
                times = self.ranges.select_header(written)
                unread = self._select_unread_columns(written, caption)
                used = [*folders, path, caption, content, motion, *times]
                if merged := describe_merged_cell(record, used, self._table):
                    raise AmbiguityError(merged)
                has_parts = content >= 0 or motion >= 0
                padding = [None] * (len(header) + 1)  # fills short rows; index -1 selects None
            cells = [*record.values, *padding]
            key, text = format_path(cells[path]), cells[caption]
            may_be_error = "#" in key or (isinstance(text, str) and len(text) < _MAX_ERROR_LENGTH)
            if (may_be_error or "Err:" in key) and (
                error := get_spreadsheet_error(key) or get_spreadsheet_error(text)
            ):
                if self._keeps_error_rows:
                    key = "" if get_spreadsheet_error(key) else _join_path(cells, folders, key)
                    problem = f"{record.where}: A cell contains the error {error}."
                    yield VideoCaptionPair(key, (), problem=problem, row=record.number)
                elif warn:
                    warn_about_spreadsheet_error(record.where, error)
                continue
            captions = parse_captions(text)
            if folders:
                key = _join_path(cells, folders, key)
            parts: Sequence[str] = ("", "")
            if has_parts:
                parts = [
                    _format_part(cells[i], record.where, warn)
                    if name in self._text_parts or (cells[i] and is_text(cells[i]))
                    else ""
                    for name, i in zip(_PARTS, (content, motion), strict=True)
                ]
                if self._caption is None:
                    captions = parse_captions(" ".join(parts))
            if not captions and self._needs_captions:
                uncaptioned.append(key or record.where)
            found = self.ranges.read(cells) if times else None
            rest = (record.where, unread, cells) if unread and not found else None
            pair = VideoCaptionPair(
                key, captions, parts[0], parts[1], None, "", rest, record.number
            )
            if found:
                ranges, columns, problem = found
                pair = pair._replace(problem=problem, time_columns=columns)
                yield from _split_by_range(pair, ranges)
            else:
                yield pair
        if warn:
            self.ranges.check_declared_names(self._table)
        if warn and uncaptioned:
            warn_once(
                f"{self._table}: The caption is empty for {format_examples(uncaptioned)} "
                f"({len(uncaptioned):,} in total). Add captions or remove these rows."
            )

    def _select_unread_columns(self, written: dict[str, str], caption: int) -> UnreadColumns | None:
        """Return the columns to ask about if a row has no range, or None if there are none."""
        if not self.ranges.is_detected:
            return None
        unread = UnreadColumns(written, self._path, caption)
        return unread if unread.columns else None

    def _find_indices(self, names: Sequence[str | None]) -> list[int]:
        """Return the indices of the chosen columns in a normalized header.

        The chosen columns are also found under their other conventional names, because JSON records
        may use different names for the same column.
        """
        *folders, path = self._path or [""]
        choices: list[Sequence[str | None]] = [
            *([folder] for folder in folders),
            [path, *PATH_COLUMNS] if path else [],
            [self._caption, *TEXT_COLUMNS] if self._caption else [],
            *([part] for part in _PARTS),
        ]
        return [next((names.index(n) for n in choice if n in names), -1) for choice in choices]


def _join_path(cells: Sequence[Any], folders: Sequence[int], name: str) -> str:
    """Prefix a file name with the cells at the indices `folders`."""
    return "/".join(filter(None, (*(format_path(cells[i]) for i in folders), name)))


def _split_by_range(
    pair: VideoCaptionPair, ranges: Sequence[TimeRange]
) -> Iterator[VideoCaptionPair]:
    """Yield one pair per range. A row of Panda-70M has a list of ranges and one of captions."""
    if len(ranges) == 1 or len(pair.captions) <= 1:
        yield from (pair._replace(time_range=found) for found in ranges)
    elif len(ranges) == len(pair.captions):
        for caption, found in zip(pair.captions, ranges, strict=True):
            yield pair._replace(captions=(caption,), time_range=found)
    else:
        problem = f"The row has {len(ranges)} time ranges, but {len(pair.captions)} captions."
        yield pair._replace(captions=(), problem=problem)


def _format_part(cell: Any, where: str, warn: bool) -> str:
    """Return a content or motion caption, or an empty string for a spreadsheet error."""
    error = get_spreadsheet_error(cell)
    if warn and error and error != "#N/A":
        warn_once(f"{where}: Ignoring a cell that contains the error {error}.")
    return "" if error else next(iter(parse_captions(cell)), "")


def _resolve_pair_paths(
    table: str, pairs: Iterable[VideoCaptionPair], path: PathColumn, finder: VideoFinder | None
) -> Iterable[VideoCaptionPair]:
    """Replace each key that is not a valid path with the path of the file that it matches."""
    lookup = path.match.lookup
    return (
        pairs if lookup is None or finder is None else _resolve_keys(table, pairs, lookup, finder)
    )


def _resolve_keys(
    table: str, pairs: Iterable[VideoCaptionPair], lookup: Lookup, finder: VideoFinder
) -> Iterator[VideoCaptionPair]:
    # The lookup was chosen from the first rows, so it may strip folders that tell later rows apart.
    checks_folders = finder.strips_folders(lookup)
    folders: dict[str, str] = {}
    for pair in pairs:
        found = lookup(pair.key)
        if checks_folders and (files := finder.find_by_path(pair.key) or found):
            folder = sys.intern(normalize_name(pair.key).rpartition("/")[0] or ".")
            if folders.setdefault(files[0], folder) != folder:
                raise AmbiguityError(
                    f"{table}: Paths in `{folders[files[0]]}` and in `{folder}` match the same "
                    f"videos in {finder.folder}, which mixes up their captions. Remove the rows of "
                    "the folders that you do not have."
                )
        if finder.has_selected_clips:
            exact = [clip for clip in found if clip == pair.key and "/" in clip]
            yield from (pair._replace(key=clip) for clip in exact or found)
        elif not found or finder.is_valid_path(pair.key, found):
            # Keep the key unchanged, because feature caches identify videos by their keys.
            yield pair
        elif len(found) == 1:
            yield pair._replace(key=found[0])
        else:
            raise AmbiguityError(
                f"{table}: `{pair.key}` matches {len(found)} files in {finder.folder} "
                f"({format_examples(found)}). Add the subfolder to the path, or rename the files."
            )
