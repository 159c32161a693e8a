"""Labeled grids of video frames."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from demo_t2v.data.clips.whole_clips import Frames, get_evenly_spaced_indices, read_frames
from demo_t2v.visualization.text import LINE_HEIGHT, MARGIN, draw_label, wrap_text

COLUMNS: Final = 6
"""Number of frames per row of a contact sheet."""
FRAME_HEIGHT: Final = 96
"""Frame height in a contact sheet, in pixels."""
CAPTION_WIDTH: Final = 300
"""Caption width in a contact sheet, in pixels."""
GAP: Final = 4
"""Spacing between the images of a labeled grid, in pixels."""
_MAX_HEADER_LINES: Final = 6


def make_image_grid(
    rows: Sequence[Sequence[Image.Image]], gap: int = 0, mode: str = "RGB", fill: str = "white"
) -> Image.Image:
    """Arrange rows of images in a grid, `gap` pixels apart. Rows must not be empty.

    Each row is as tall as its first image. `mode` and `fill` are the Pillow mode and background
    color of the result.
    """
    width = max(sum(image.width + gap for image in row) for row in rows) - gap
    height = sum(row[0].height + gap for row in rows) - gap
    grid, top = Image.new(mode, (width, height), fill), 0
    for row in rows:
        left = 0
        for image in row:
            grid.paste(image, (left, top))
            left += image.width + gap
        top += row[0].height + gap
    return grid


def draw_labeled_grid(
    rows: Sequence[tuple[str, Sequence[Image.Image]]],
    heads: Sequence[str] = (),
    title: str = "",
    label_width: int = 200,
) -> Image.Image:
    """Arrange equally sized images in a grid with row labels, column headers and a title.

    Text that does not fit is truncated with an ellipsis.
    """
    width, height = rows[0][1][0].size
    table = [[draw_label(text, label_width, height), *images] for text, images in rows]
    if heads:
        lines = max(len(wrap_text(head, width, _MAX_HEADER_LINES)) for head in heads)
        corner = draw_label("", label_width, lines * LINE_HEIGHT + MARGIN)
        table.insert(0, [corner, *(draw_label(head, width, corner.height, "md") for head in heads)])
    grid = make_image_grid(table, gap=GAP)
    if not title:
        return grid
    lines = len(wrap_text(title, grid.width, _MAX_HEADER_LINES))
    return make_image_grid(
        [[draw_label(title, grid.width, lines * LINE_HEIGHT + MARGIN, "md")], [grid]]
    )


def draw_contact_sheet(videos: Iterable[tuple[Path, str]]) -> Image.Image:
    """Draw one row per (file, prompt) pair: the prompt, followed by evenly spaced frames.

    Each file is a video or a folder of PNG frames. `videos` must not be empty.

    Raises:
        VideoError: If a video cannot be decoded.
        OSError: If a file cannot be read.
    """
    rows = [(prompt, sample_thumbnails(read_frames(file))) for file, prompt in videos]
    return draw_labeled_grid(rows, label_width=CAPTION_WIDTH)


def sample_thumbnails(frames: Frames) -> list[Image.Image]:
    """Select `COLUMNS` evenly spaced frames of a video (F, H, W, 3) and resize them.

    Each thumbnail is `FRAME_HEIGHT` pixels tall.
    """
    size = (max(1, round(FRAME_HEIGHT * frames.shape[2] / frames.shape[1])), FRAME_HEIGHT)
    return [
        resize_frame(frames[index], size)
        for index in get_evenly_spaced_indices(len(frames), COLUMNS)
    ]


def resize_frame(frame: NDArray[np.uint8], size: tuple[int, int]) -> Image.Image:
    """Convert a frame (H, W, 3) to an image of the given (width, height)."""
    return Image.fromarray(frame).resize(size, Image.Resampling.LANCZOS)
