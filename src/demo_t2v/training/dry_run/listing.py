"""The rows that a dry run has found in a dataset, and their CSV file."""

from __future__ import annotations

import csv
import json
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from demo_t2v.core.spreadsheets import escape_formula
from demo_t2v.data.clips.summary import RowCounts, Status
from demo_t2v.data.video.frame_spans import FrameSpan
from demo_t2v.training.data.holdout import ClipList
from demo_t2v.training.data.sheet_clips import SheetClip

DECODED_ROWS: Final = 100
"""Number of a dataset's rows of which a clip is decoded. The others' videos are only opened."""
_COLUMNS: Final = ("row", "file", "caption", *FrameSpan._fields, "status", "reason", "dataset")


@dataclass(slots=True)
class ListedRow:
    """A row of a table, one of its time ranges, or a sample of another kind of dataset."""

    number: int | None
    file: str
    captions: Sequence[str]
    status: Status = Status.TRAINED
    reason: str = ""
    span: FrameSpan | None = None
    clip: int | None = None
    """The row's index in `Listing.list_clips`, if its file does not tell whether it is held out."""

    @property
    def is_usable(self) -> bool:
        """True if the row gives clips, for training or for validation."""
        return self.status not in (Status.MISSING, Status.UNUSABLE)

    def reject(self, reason: str, status: Status = Status.UNUSABLE) -> None:
        """Record that the row gives no clips."""
        self.status, self.reason, self.span = status, reason, None


@dataclass
class Listing:
    """What a dry run has found in one dataset."""

    name: str
    rows: list[ListedRow]
    summarize: Callable[[RowCounts], str]
    list_clips: Callable[[], ClipList]
    """Lists the clips as training does. Raises ClipError if no video is usable."""
    sheet: list[tuple[ListedRow, SheetClip]] = field(default_factory=list)
    problem: str = ""
    """The error with which training would stop, if any."""

    def count_rows(self) -> RowCounts:
        """Count the rows of each status."""
        return RowCounts(Counter(row.status for row in self.rows))


def write_listings(listings: Sequence[Listing], file: Path) -> None:
    """Write one line per row. The byte order mark tells Excel the encoding."""
    with file.open("w", encoding="utf-8-sig", errors="backslashreplace", newline="") as stream:
        writer = csv.writer(stream, lineterminator="\n", quoting=csv.QUOTE_NONNUMERIC)
        writer.writerow(_COLUMNS)
        for listing in listings:
            for row in listing.rows:
                cells = (row.number, row.file, _format_captions(row.captions), *_round(row.span))
                cells += (row.status.value, row.reason, listing.name)
                writer.writerow(map(escape_formula, cells))


def _format_captions(captions: Sequence[str]) -> str:
    """Return a row's only caption, or a JSON list of them."""
    return json.dumps(captions, ensure_ascii=False) if len(captions) > 1 else "".join(captions)


def _round(span: FrameSpan | None) -> list[float | None]:
    if span is None:
        return [None] * len(FrameSpan._fields)
    return [round(span.start_seconds, 3), round(span.end_seconds, 3), *span[2:]]
