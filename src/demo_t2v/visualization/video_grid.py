"""One video of many: a contact sheet that moves."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import ClassVar, Final

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from demo_t2v.core.atomic_io import FRAMES, atomic_write
from demo_t2v.data.clips.whole_clips import StoredFrames
from demo_t2v.data.video import FrameSequence, write_video
from demo_t2v.inference.grid import Grid, sheet_file
from demo_t2v.inference.jobs import Job, split_batches
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.visualization.grids import labelled_grid, resized

MAX_SIDE: Final = 4096
"""About the longest side of a video of videos in pixels, which players of H.264 can show."""
_CELL: Final = 160  # Smaller videos are enlarged by a whole factor to at least this height.


def write_sheet(grid: Grid, folder: OutputFolder, jobs: Sequence[Job]) -> Path:
    """Write `grid` with the folder's format and frame rate, from the jobs' videos in the folder.

    Returns its path: `grid.mp4`, or with another ending. Raises data.video.VideoError, OSError.
    """
    videos = [StoredFrames(folder.file(job)) for job in jobs]
    rows, columns = ([text for _, text in texts] for texts in (grid.rows, grid.columns))
    sheet = VideoGrid(split_batches(videos, len(columns)), rows, columns)
    file, settings = sheet_file(folder, jobs), folder.settings
    with atomic_write(file, replaced=FRAMES) as partial:
        write_video(sheet, partial, settings["fps"], settings["format"])
    return file


@dataclass(frozen=True)
class VideoGrid:
    """One video of all `videos`, which are listed row by row and have one shape (F, H, W, 3).

    It is used as an array of its frames, which are drawn one at a time. `rows` and `columns` are
    the labels. Its sides are even, as H.264 needs them.
    """

    videos: Sequence[Sequence[FrameSequence]]
    rows: Sequence[str]
    columns: Sequence[str]
    dtype: ClassVar[np.dtype[np.uint8]] = np.dtype(np.uint8)

    def __len__(self) -> int:
        return len(self.videos[0][0])

    @property
    def shape(self) -> tuple[int, int, int, int]:
        """(F, H, W, 3)."""
        empty = [Image.new("RGB", self._cell)] * len(self.rows) * len(self.columns)
        width, height = self._draw(empty).size
        return len(self), height, width, 3

    def __iter__(self) -> Iterator[NDArray[np.uint8]]:
        for frames in zip(*chain(*self.videos), strict=True):
            yield np.asarray(self._draw([resized(frame, self._cell) for frame in frames]))

    def _draw(self, images: Sequence[Image.Image]) -> Image.Image:
        """The labels and images, row by row."""
        rows = zip(self.rows, split_batches(images, len(self.columns)), strict=True)
        sheet = labelled_grid(list(rows), self.columns)
        return ImageOps.expand(sheet, (0, 0, sheet.width % 2, sheet.height % 2), "white")

    @property
    def _cell(self) -> tuple[int, int]:
        """Width and height of a video in the grid."""
        _, height, width, _ = self.videos[0][0].shape
        cell = cell_height(height, max(len(self.rows), len(self.columns)))
        return max(1, round(width * cell / height)), cell


def cell_height(height: int, count: int) -> int:
    """Height in pixels of the cells of a grid with `count` rows or columns, whichever are more.

    It is a whole multiple of the videos' `height`, unless that exceeds MAX_SIDE.
    """
    return min(height * -(-_CELL // height), MAX_SIDE // count)
