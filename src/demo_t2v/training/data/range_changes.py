"""Tell whether a row's time range gives other frames than when a cache or a run recorded it.

Caches and runs record only a checksum of the ranges, and not which videos counted as already cut.
Before 0.33, less evidence was needed for that, and more column names were read without asking.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from functools import cached_property
from typing import Final

from demo_t2v.core.errors import ClipError, VideoError
from demo_t2v.data.clips.cut_videos import FormerTimeRange
from demo_t2v.data.clips.video_clips import MAX_INSPECTED_VIDEOS, VideoClips, hash_ranges
from demo_t2v.data.pairing.time_question import TimeColumnsError
from demo_t2v.data.video.sampling import TimeRange
from demo_t2v.training.config import FolderDatasetConfig, WebvidDatasetConfig
from demo_t2v.training.data.sources import list_videos

CUT_EVIDENCE_READER: Final = 6
"""The first `READER_VERSION` with the current rule for videos that are already cut."""


def had_other_cut(source: VideoClips, row: int, reader: int, were_most_cut: bool) -> bool:
    """Return True if a row's range selected another part of its video than it does now."""
    found = source.get_table_range(row)
    if found and reader < CUT_EVIDENCE_READER and (found.is_single_and_detected or found.in_frames):
        return not _give_same_frames(source, row, FormerTimeRange(*found))
    if not found or not found.is_single_and_detected:
        return False
    return not _give_same_frames(source, row, found._replace(is_among_cut_videos=were_most_cut))


def _give_same_frames(source: VideoClips, row: int, former: TimeRange | None) -> bool:
    """Compare a row's frames with those of a `former` range. An unusable video has no frames."""
    try:
        _, total, rate = source.buckets.read_metadata(source.get_video(row)[1])
    except (ClipError, VideoError, OSError):
        return True

    def locate(time_range: TimeRange | None) -> range | None:
        with suppress(VideoError):
            return time_range.locate(total, rate) if time_range and rate else range(total)
        return None

    return locate(former) == locate(source.get_time_range(row))


class AnsweredTable:
    """A table that has `time_columns` now, and may have been read without the option before 0.33.

    The answer changes the checksum of the ranges even if every row keeps its frames. For example,
    `none` removes the ranges of clips that were used whole because they are already cut.
    """

    def __init__(
        self, dataset: FolderDatasetConfig | WebvidDatasetConfig, source: VideoClips
    ) -> None:
        self._dataset, self.source = dataset, source

    @classmethod
    def open(cls, dataset: object, source: VideoClips | None) -> AnsweredTable | None:
        """Return None unless the dataset has a table for which `time_columns` is set."""
        if source is None or not isinstance(dataset, FolderDatasetConfig | WebvidDatasetConfig):
            return None
        return cls(dataset, source) if dataset.time_columns else None

    def keeps_frames(
        self,
        rows: range,
        is_recorded: Callable[[int], bool],
        checked: Iterable[int],
        used: Container[str] = (),
    ) -> bool:
        """Return True if rows have the same frames as they had without the option.

        Args:
            rows: The rows that the recorded checksum covers.
            is_recorded: Tells whether a checksum of ranges is the recorded one.
            checked: The rows whose videos are opened.
            used: The videos that gave clips, so that their ranges mattered even if they are gone.
        """
        for reading in self._readings:
            former = {
                row: FormerTimeRange(*r[:4]) for row in rows if (r := reading.get_table_range(row))
            }
            if former and is_recorded(hash_ranges({row: r.stored for row, r in former.items()})):
                return all(self._keeps_row(row, former.get(row), used) for row in checked)
        return False

    def _keeps_row(self, row: int, former: TimeRange | None, used: Container[str]) -> bool:
        source = self.source
        if not source.is_missing(row):
            return _give_same_frames(source, row, former)
        is_dropped = former is not None and source.get_table_range(row) is None
        return not is_dropped or source.get_display_name(row) not in used

    @cached_property
    def _readings(self) -> list[VideoClips]:
        """The table as it may have been read without the option."""
        if self._dataset.time_columns != "none":
            return [self.source]
        readings: list[VideoClips] = []
        options: list[str | None] = [None]
        while options:
            dataset = self._dataset.model_copy(update={"time_columns": options.pop(0)})
            try:
                readings.append(list_videos(dataset))
            except TimeColumnsError as question:  # the names are no longer read without asking
                options += [columns.option for columns in question.candidates]
            except ClipError:
                continue
        return [reading for reading in readings if len(reading) == len(self.source)]


def keeps_sampled_frames(
    dataset: object, source: VideoClips, is_recorded: Callable[[int], bool]
) -> bool:
    """Apply `AnsweredTable.keeps_frames` to a whole table, opening a sample of its videos."""
    if (table := AnsweredTable.open(dataset, source)) is None:
        return False
    rows = range(len(source))
    existing = [row for row in source.select_rows_to_check(rows) if not source.is_missing(row)]
    checked = existing[:: len(existing) // MAX_INSPECTED_VIDEOS + 1]
    return table.keeps_frames(rows, is_recorded, checked)
