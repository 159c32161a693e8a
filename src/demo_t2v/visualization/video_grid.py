"""Give videos one size, length and frame rate, and tile them into one labeled video."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, islice
from pathlib import Path
from typing import ClassVar, Final, TypeVar

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from demo_t2v.core.errors import VideoError, prefix_errors
from demo_t2v.data.clips.whole_clips import Frames, LazyFrames, get_evenly_spaced_indices
from demo_t2v.data.video import FrameSequence, write_video
from demo_t2v.data.video.containers import convert_ffmpeg_errors
from demo_t2v.data.video.reading import open_reader
from demo_t2v.data.video.writing import Format
from demo_t2v.inference.grid import PromptGrid
from demo_t2v.inference.jobs import split_batches
from demo_t2v.visualization.grids import (
    LABEL_WIDTH,
    MAX_HEADER_LINES,
    draw_labeled_grid,
    make_image_grid,
    resize_frame,
)
from demo_t2v.visualization.labels import fit_labels
from demo_t2v.visualization.text import count_label_lines

MAX_GRID_RESOLUTION: Final = 4096
"""Approximate limit on a grid video's width and height, so that H.264 players can decode it."""
_MIN_CELL_HEIGHT: Final = 160  # smaller videos are upscaled by an integer factor
_BLOCK_GAP: Final = 16
MAX_SHOWN_ROWS: Final = 12
"""Maximum number of videos per column in a side-by-side video or a report."""

T = TypeVar("T")
_TOLERANCE: Final = 1e-6
"""Keeps rounding errors from shifting a video by one frame."""


def write_grid_video(
    grid: PromptGrid, files: Iterable[Path], out: Path, fps: float, video_format: Format
) -> None:
    """Tile the videos of a grid, given in row-major order, into the video `out`.

    Raises:
        VideoError: If a video cannot be decoded.
        OSError: If a file cannot be read or written.
    """
    videos = [LazyFrames(file) for file in files]
    row_ids, rows = zip(*grid.rows, strict=True)
    column_ids, columns = zip(*grid.columns, strict=True)
    cells = split_batches(videos, len(columns))
    tiled = VideoGrid(cells, rows, columns, row_ids=row_ids, column_ids=column_ids)
    write_video(tiled, out, fps, video_format)


def select_evenly(items: Sequence[T], count: int) -> list[T]:
    """Select up to `count` evenly spaced items, starting with the first."""
    return [items[n] for n in get_evenly_spaced_indices(len(items), min(count, len(items)))]


@dataclass(frozen=True)
class VideoGrid:
    """A frame sequence that tiles several videos into a labeled grid.

    `videos` holds one sequence of videos per row, and all videos have the same shape (F, H, W, 3).
    `rows` and `columns` are the labels, which `fit_labels` shortens. Frames are rendered lazily
    during iteration. The width and height are padded to even numbers, as H.264 requires.
    """

    videos: Sequence[Sequence[FrameSequence]]
    rows: Sequence[str]
    columns: Sequence[str]
    title: str = ""
    row_ids: Sequence[str] = ()
    column_ids: Sequence[str] = ()
    blocks: int = 1
    """The number of stacked blocks into which the columns are divided."""
    dtype: ClassVar[np.dtype[np.uint8]] = np.dtype(np.uint8)

    def __len__(self) -> int:
        return len(self.videos[0][0])

    @property
    def shape(self) -> tuple[int, int, int, int]:
        """The shape (F, H, W, 3) of the tiled video."""
        empty = [Image.new("RGB", self._cell_size)] * len(self.rows) * len(self.columns)
        width, height = self._draw_frame(empty).size
        return len(self), height, width, 3

    def __iter__(self) -> Iterator[NDArray[np.uint8]]:
        for frames in zip(*chain(*self.videos), strict=True):
            yield np.asarray(
                self._draw_frame([resize_frame(frame, self._cell_size) for frame in frames])
            )

    def _draw_frame(self, images: Sequence[Image.Image]) -> Image.Image:
        """Render one frame of the grid from its cells, given in row-major order."""
        labels, heads = self._labels
        rows = [*zip(labels, split_batches(images, len(heads)), strict=True)]
        blocks = []
        for start in range(0, len(heads), self._block_width):
            shown = slice(start, start + self._block_width)
            block = [(label, cells[shown]) for label, cells in rows]
            title = "" if start else self.title
            blocks.append([draw_labeled_grid(block, heads[shown], title)])
        sheet = make_image_grid(blocks, gap=_BLOCK_GAP)
        return ImageOps.expand(sheet, (0, 0, sheet.width % 2, sheet.height % 2), "white")

    @cached_property
    def _labels(self) -> tuple[list[str], list[str]]:
        """The labels of the rows and of the columns, as they are drawn."""
        width, height = self._cell_size
        return (
            fit_labels(self.rows, LABEL_WIDTH, count_label_lines(height), self.row_ids),
            fit_labels(self.columns, width, MAX_HEADER_LINES, self.column_ids),
        )

    @property
    def _block_width(self) -> int:
        return math.ceil(len(self.columns) / self.blocks)

    @property
    def _cell_size(self) -> tuple[int, int]:
        """The width and height of one cell."""
        _, height, width, _ = self.videos[0][0].shape
        cell = compute_cell_height(height, max(len(self.rows) * self.blocks, self._block_width))
        max_width = MAX_GRID_RESOLUTION // self._block_width
        if round(width * cell / height) > max_width:
            return max_width, max(1, round(height * max_width / width))
        return max(1, round(width * cell / height)), cell


def compute_cell_height(height: int, count: int) -> int:
    """Compute the cell height in pixels for a grid with `count` cells along its longer axis.

    The result is an integer multiple of the video `height`, unless the grid would exceed
    `MAX_GRID_RESOLUTION`.
    """
    return min(height * -(-_MIN_CELL_HEIGHT // height), MAX_GRID_RESOLUTION // count)


@dataclass(frozen=True)
class TimedVideo:
    """A video file or a folder of frames, of which the first `length` frames are shown."""

    file: Path
    fps: float
    length: int
    size: tuple[int, int]
    """The width and height in pixels."""
    is_cut: bool = False

    @classmethod
    def probe(cls, file: Path, folder_fps: float, max_seconds: float | None = None) -> TimedVideo:
        """Measure a video. Raises VideoError or OSError if it cannot be read."""
        fps = folder_fps
        if not file.is_dir():
            with prefix_errors(file), convert_ffmpeg_errors(), closing(open_reader(file)) as video:
                fps = float(video.rate or folder_fps)
        frames = iter(LazyFrames(file))
        limit = None if max_seconds is None else math.ceil(max_seconds * fps)
        if not (shapes := [frame.shape for frame in islice(frames, limit)]):
            raise VideoError(f"{file} has no frames.")
        height, width, _ = shapes[0]
        return cls(file, fps, len(shapes), (width, height), next(frames, None) is not None)


@dataclass(frozen=True)
class AlignedVideo:
    """A lazy frame sequence that plays a video at its own speed, and then holds its last frame."""

    source: TimedVideo
    fps: float
    length: int
    size: tuple[int, int]
    """The width and height in pixels. A video of another aspect ratio gets black bars."""
    dtype: ClassVar[np.dtype[np.uint8]] = np.dtype(np.uint8)

    def __len__(self) -> int:
        return self.length

    @property
    def shape(self) -> tuple[int, int, int, int]:
        """The shape (F, H, W, 3)."""
        return self.length, self.size[1], self.size[0], 3

    def __iter__(self) -> Iterator[Frames]:
        shown = 0
        for number, frame in enumerate(islice(LazyFrames(self.source.file), self.source.length), 1):
            end = _count_frames(number / self.source.fps, self.fps)
            end = self.length if number == self.source.length else min(end, self.length)
            if end > shown:
                image = ImageOps.pad(Image.fromarray(frame), self.size, Image.Resampling.LANCZOS)
                yield from [np.asarray(image)] * (end - shown)
                shown = end


def align_videos(videos: Sequence[TimedVideo], max_fps: float = math.inf) -> list[AlignedVideo]:
    """Give the videos the highest frame rate, duration, width and height among them."""
    fps = min(max(video.fps for video in videos), max_fps)
    length = _count_frames(max(video.length / video.fps for video in videos), fps)
    width, height = (max(video.size[axis] for video in videos) for axis in (0, 1))
    return [AlignedVideo(video, fps, length, (width, height)) for video in videos]


def _count_frames(seconds: float, fps: float) -> int:
    """Count the frames that start within the first `seconds`."""
    return math.ceil(seconds * fps - _TOLERANCE)
