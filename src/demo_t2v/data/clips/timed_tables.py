"""Tell the tables that may give videos time ranges from the other files in their folder.

Commands that need no captions use these checks, so that they do not fail on a caption table, a log
or a spreadsheet that has nothing to do with time ranges.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import ClipError
from demo_t2v.core.messages import warn_once
from demo_t2v.data.pairing import PairingOptions, pair_videos
from demo_t2v.data.pairing.column_names import Content, split_name
from demo_t2v.data.pairing.column_words import RANGES
from demo_t2v.data.pairing.finder import VideoFinder
from demo_t2v.data.pairing.folder_tables import TableRank, list_tables, rank_table
from demo_t2v.data.pairing.row_numbers import RowNumbers
from demo_t2v.data.pairing.rules import is_plain_list
from demo_t2v.data.pairing.tables import SAMPLE_ROWS, collect_columns, read_records
from demo_t2v.data.tables import TableRow
from demo_t2v.data.tables.records import MEDIA_FILE_NAME

NO_CAPTION: Final = "(no caption)"
"""The default caption, which keeps the reader from refusing clips that have none."""
_RESULT_COLUMNS: Final = {"name", "prompt", "sha256", "frames"}
"""The columns of a result file of `evaluate`, whose numbers are no times."""
_GENERAL_EXTENSIONS: Final = (".json", ".jsonl", ".txt")
"""Formats that also hold logs and notes, so that an unreadable file need not be a table."""
_DELIMITED_EXTENSIONS: Final = (".csv", ".tsv")
_RAW_SAMPLE_BYTES: Final = 1 << 16


def list_candidate_tables(folder: Path) -> list[Path]:
    """List the tables in `folder`, without the annotations of single videos, such as poses."""
    finder = VideoFinder(folder)
    tables = [folder / name for name in list_tables(finder)]
    stems = {Path(clip).stem for clip in finder.clips}
    if sum(table.stem in stems for table in tables) < 2:
        return tables
    return [table for table in tables if table.stem not in stems or _names_video_file(table)]


def may_have_ranges(file: Path, time_columns: str | None) -> bool:
    """Return True if a table has time ranges or numbers that could be ranges, or may hide them."""
    try:
        sample = _read_sample(file)
        if is_plain_list(sample):
            return False
        has_other_numbers = _holds_settings_or_results(file, sample)
        column = _find_text_column(sample)
        options = PairingOptions(column, column, None, NO_CAPTION, time_columns)
        return any(
            pair.time_range
            or (pair.unread and not has_other_numbers and RowNumbers(*pair.unread).may_ask)
            for pair in pair_videos(None, file, options).pairs
        )
    except ClipError:
        return _may_hide_ranges(file, time_columns)


def is_meant_for_ranges(folder: Path, file: Path) -> bool:
    """Return True if a table without captions is about the videos in `folder` and their times.

    The table must name the videos, and have a standard name or a column that is named like a time.
    Other numbers are statistics or logs. Raises ClipError if the table does not fit the folder.
    """
    sample = _read_sample(file)
    if not _has_standard_name(file) and not _has_time_column(collect_columns(sample)):
        return False
    options = PairingOptions(None, _find_text_column(sample), None, NO_CAPTION, "none")
    return not pair_videos(folder, file, options).is_by_number


def find_text_column(file: Path) -> str | None:
    """Return a column that has letters, to stand in for the captions."""
    return _find_text_column(_read_sample(file))


def _may_hide_ranges(file: Path, time_columns: str | None) -> bool:
    """Return True if an unreadable table is likely enough to have ranges to stop a command."""
    extension, is_standard = file.suffix.lower(), _has_standard_name(file)
    if not file.is_file() or not file.stat().st_size:
        return False
    if extension in _GENERAL_EXTENSIONS:
        return is_standard
    is_likely = is_standard
    if extension in _DELIMITED_EXTENSIONS:
        header = _read_raw_rows(file)[0]
        is_likely = _has_time_column(header) and (is_standard or _names_video_file(file))
    if is_likely or time_columns:
        return True
    warn_once(f"Ignoring {file}, because it cannot be read as a table.")
    return False


def _read_raw_rows(file: Path) -> list[list[str]]:
    """Split the start of a CSV file that may have any encoding or invalid rows into cells."""
    text = ""
    with suppress(OSError), file.open("rb") as stream:
        text = stream.read(_RAW_SAMPLE_BYTES).replace(b"\0", b"").decode(errors="ignore")
    return [re.split(r'[,;|\t"]', line) for line in re.split(r"[\r\n]+", text.strip())]


def _names_video_file(file: Path) -> bool:
    return any(map(MEDIA_FILE_NAME.search, chain(*_read_raw_rows(file))))


def _has_time_column(names: Iterable[str]) -> bool:
    return any(name.content is Content.TIME or name.has(RANGES) for name in map(split_name, names))


def _has_standard_name(file: Path) -> bool:
    return rank_table(file.name) == TableRank.STANDARD_TABLE


def _holds_settings_or_results(file: Path, sample: Sequence[TableRow]) -> bool:
    """Return True for one JSON record that names no video, and for the results of `evaluate`."""
    if file.suffix.lower() != ".json":
        return False
    if collect_columns(sample).keys() >= _RESULT_COLUMNS:
        return True
    names_video = any(MEDIA_FILE_NAME.search(str(cell)) for cell in sample[0].values)
    return len(sample) == 1 and not names_video and not _has_standard_name(file)


def _read_sample(file: Path) -> list[TableRow]:
    return [*islice(read_records(file, PairingOptions()), SAMPLE_ROWS)]


def _find_text_column(sample: Sequence[TableRow]) -> str | None:
    columns = collect_columns(sample)
    with_letters = (
        name for name, cells in columns.items() if re.search(r"[^\W\d]", str(cells[0] or ""))
    )
    return next(chain(with_letters, columns), None)
