"""Ask for `time_columns` if a row has no time range, but has numbers that could be one.

A row asks in two cases:

1. A column with a time word holds a number other than about 0, or a length next to a start is not
   the video's own.
2. The row has two numbers, or one without a header, and its video is longer than 5 s or has rows
   with different numbers.

`row_numbers.py` finds the numbers, and `time_question.py` words the question.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import islice, starmap, zip_longest
from pathlib import Path
from typing import Final

from demo_t2v.data.pairing.cells import format_path
from demo_t2v.data.pairing.finder import is_image
from demo_t2v.data.pairing.pairs import UnreadCells
from demo_t2v.data.pairing.row_numbers import (
    Evidence,
    NumberCell,
    RowNumbers,
    may_count,
)
from demo_t2v.data.pairing.time_question import make_question
from demo_t2v.data.pairing.time_ranges import UNITS
from demo_t2v.data.pairing.video_samples import (
    FIRST_VIDEOS,
    MAX_SAMPLED_ROWS,
    Measure,
    VideoLength,
    iter_existing_files,
    measure_video,
    read_stated_seconds,
    spread_keys,
)
from demo_t2v.data.video.sampling import RANGE_TOLERANCE

_MAX_SHORT_SECONDS: Final = 5
_ROWS_PER_VIDEO: Final = 4


def _hash_key(key: str) -> int:
    """Return a hash that is the same on every rank."""
    return zlib.crc32(key.encode("utf-8", "surrogatepass"))


def _select_numeric_cells(row: UnreadCells) -> list[str]:
    """Return the cells that may have numbers, to tell rows apart without parsing them."""
    _, header, cells = row
    texts = ((format_path(cells[column.position]), column.content) for column in header.columns)
    return [text for text, content in texts if may_count(text, content)]


class _RowSample:
    """Keeps the rows of some videos, chosen by their keys so that a video's rows stay together."""

    def __init__(self) -> None:
        self.rows: dict[str, list[UnreadCells]] = {}
        self.step = 1
        """One in this many videos is kept, and if that is not 1, only its first distinct rows."""
        self._count = 0

    def add(self, key: str, row: UnreadCells) -> None:
        if kept := self.rows.get(key):
            is_full = self.step > 1 and len(kept) >= _ROWS_PER_VIDEO
            if is_full or _select_numeric_cells(row) == _select_numeric_cells(kept[-1]):
                return
        elif _hash_key(key) % self.step or is_image(key):
            return
        self.rows.setdefault(key, []).append(row)
        self._count += 1
        if self._count > MAX_SAMPLED_ROWS:
            self._halve()

    def _halve(self) -> None:
        self.step *= 2
        sampled = (key for key in self.rows if _hash_key(key) % self.step == 0)
        keys = [*islice(self.rows, FIRST_VIDEOS), *sampled]
        self.rows = {key: self.rows[key][:_ROWS_PER_VIDEO] for key in keys}
        self._count = sum(map(len, self.rows.values()))


class UnreadNumberCheck:
    """Samples rows in one pass, and then opens a few of their videos.

    Each group of rows is sampled separately, so that the few rows that have a time, have enough
    numbers, or fill more cells than the others, are not lost among millions.
    """

    def __init__(self) -> None:
        self._groups: defaultdict[tuple[Evidence, int], _RowSample] = defaultdict(_RowSample)
        """The samples, by the rows' evidence and number of empty cells."""

    def add(self, key: str, row: UnreadCells) -> None:
        """Note a row of the video `key`. Keep this fast: tables can have 10 million rows."""
        _, header, cells = row
        empty = cells.count("") + cells.count(None)
        self._groups[header.find_evidence(cells), empty].add(key, row)

    def ask(self, folder: Path, measure: Measure, has_ranges: bool) -> None:
        """Raise TimeColumnsError if a row needs an answer. Other rows may have ranges."""
        videos: dict[str, list[RowNumbers]] = {}
        for _, sample in sorted(self._groups.items()):
            for key, rows in sample.rows.items():
                videos.setdefault(key, []).extend(starmap(RowNumbers, rows))
        for evidence in Evidence:
            samples = [sample for (kind, _), sample in self._groups.items() if kind is evidence]
            keys = _order_keys(samples, videos, evidence)
            files = [*iter_existing_files(folder, keys)]
            for key, file in files:
                if _is_clearly_short(file, videos[key]):
                    continue
                if video := measure_video(key, file, measure):
                    _check_video(video, videos[key], has_ranges)
            # The rows that were not sampled may have videos.
            is_partial = any(sample.step > 1 for sample in samples)
            if is_partial and not files and evidence is not Evidence.LENGTH_AT_MOST:
                row = videos[keys[0]][0]
                raise make_question(row, "The sampled videos are missing", None, has_ranges)


def _order_keys(
    samples: Sequence[_RowSample], videos: Mapping[str, Sequence[RowNumbers]], evidence: Evidence
) -> list[str]:
    """List the videos that may ask, from each sample in turn. Those that surely ask come first."""
    turns = zip_longest(*(spread_keys([*sample.rows]) for sample in samples))
    keys = dict.fromkeys(key for turn in turns for key in turn if key is not None)
    if evidence is Evidence.LENGTH_AT_MOST:
        return [key for key in keys if any(row.lengths for row in videos[key])]
    return sorted(keys, key=lambda key: _find_certain_row(videos[key]) is None)


def _is_clearly_short(file: Path, rows: Sequence[RowNumbers]) -> bool:
    """Return True if only a long video would make a row ask, and the file says it is short."""
    if _find_certain_row(rows) or any(row.lengths for row in rows):
        return False
    seconds = read_stated_seconds(file)
    return seconds is not None and seconds <= _MAX_SHORT_SECONDS


def _check_video(video: VideoLength, rows: Sequence[RowNumbers], has_ranges: bool) -> None:
    """Raise TimeColumnsError if one of a video's rows needs an answer."""
    reason = f"{video.key} lasts {video.seconds:.1f} s"
    if row := _find_certain_row(rows):
        reason += "" if row.time else ", its rows have different numbers"
        raise make_question(row, reason, video, has_ranges)
    for row in rows:
        has_other_length = not all(_is_own_length(cell, video) for cell in row.lengths)
        if has_other_length or (row.has_enough_numbers and video.seconds > _MAX_SHORT_SECONDS):
            raise make_question(row, reason, video, has_ranges)


def _find_certain_row(rows: Sequence[RowNumbers]) -> RowNumbers | None:
    """Return a row of one video that asks whatever the video's length."""
    if timed := next((row for row in rows if row.time), None):
        return timed
    if len(rows) > 1 and len({row.numbers for row in rows if row.numbers}) > 1:
        return next((row for row in rows if row.has_enough_numbers), None)
    return None


def _is_own_length(cell: NumberCell, video: VideoLength) -> bool:
    """Return True if a cell has the video's length. A name without a unit may have any unit."""
    per_second = UNITS | {"frames": float(video.rate)}
    units = [unit for unit in cell.column.words.units or UNITS if unit in UNITS]
    lengths = [(cell.value or 0) / per_second[unit] for unit in units]
    return any(abs(seconds - video.seconds) <= RANGE_TOLERANCE for seconds in lengths)
