"""Labeled grids of video frames."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from demo_t2v.data.clips.whole_clips import Frames, get_evenly_spaced_indices, read_frames
from demo_t2v.visualization.labels import fit_labels
from demo_t2v.visualization.text import (
    LINE_HEIGHT,
    MARGIN,
    count_label_lines,
    draw_label,
    wrap_text,
)

COLUMNS: Final = 6
"""Number of frames per row of a contact sheet."""
FRAME_HEIGHT: Final = 96
"""Frame height in a contact sheet, in pixels."""
CAPTION_WIDTH: Final = 300
"""Caption width in a contact sheet, in pixels."""
GAP: Final = 4
"""Spacing between the images of a labeled grid, in pixels."""
LABEL_WIDTH: Final = 200
"""Default width of a labeled grid's row labels, in pixels."""
MAX_HEADER_LINES: Final = 6


def make_image_grid(
    rows: Sequence[Sequence[Image.Image]], gap: int = 0, mode: str = "RGB", fill: str = "white"
) -> Image.Image:
    """Arrange rows of images in a grid, `gap` pixels apart. Rows must not be empty.

    Each row is as tall as its tallest image. `mode` and `fill` are the Pillow mode and background
    color of the result.
    """
    width = max(sum(image.width + gap for image in row) for row in rows) - gap
    heights = [max(image.height for image in row) + gap for row in rows]
    grid, top = Image.new(mode, (width, sum(heights) - gap), fill), 0
    for row, height in zip(rows, heights, strict=True):
        left = 0
        for image in row:
            grid.paste(image, (left, top))
            left += image.width + gap
        top += height
    return grid


def draw_labeled_grid(
    rows: Sequence[tuple[str, Sequence[Image.Image]]],
    heads: Sequence[str] = (),
    title: str = "",
    label_width: int = LABEL_WIDTH,
    scale: int = 1,
) -> Image.Image:
    """Arrange rows of images in a grid with row labels, column headers and a title.

    The images of a row have one size, and `heads` need one width in all rows. Text that does not
    fit is truncated with an ellipsis. `scale` enlarges the text, `label_width` and the gaps.
    """
    table = []
    for text, images in rows:
        height = max(images[0].height, LINE_HEIGHT * scale)
        table.append([draw_label(text, label_width * scale, height, "rm", scale), *images])
    if heads:
        headers = draw_headers(heads, rows[0][1][0].width, scale)
        table.insert(0, [draw_label("", label_width * scale, headers[0].height), *headers])
    grid = make_image_grid(table, gap=GAP * scale)
    if not title:
        return grid
    return make_image_grid([draw_headers([title], grid.width, scale), [grid]])


def draw_headers(texts: Sequence[str], width: int, scale: int) -> list[Image.Image]:
    """Render centered labels, all as tall as the longest one needs."""
    lines = max(len(wrap_text(text, width // scale, MAX_HEADER_LINES)) for text in texts)
    height = (lines * LINE_HEIGHT + MARGIN) * scale
    return [draw_label(text, width, height, "md", scale) for text in texts]


def draw_contact_sheet(videos: Iterable[tuple[Path, str]]) -> Image.Image:
    """Draw one row per (file, prompt) pair: the prompt, followed by evenly spaced frames.

    Each file is a video or a folder of PNG frames. `videos` must not be empty.

    Raises:
        VideoError: If a video cannot be decoded.
        OSError: If a file cannot be read.
    """
    return draw_captioned_strips(
        [(prompt, sample_thumbnails(read_frames(file))) for file, prompt in videos]
    )


def draw_captioned_strips(rows: Sequence[tuple[str, Sequence[Image.Image]]]) -> Image.Image:
    """Draw rows of thumbnails, each after its caption."""
    captions, strips = zip(*rows, strict=True)
    labels = fit_labels(captions, CAPTION_WIDTH, count_label_lines(FRAME_HEIGHT))
    return draw_labeled_grid([*zip(labels, strips, strict=True)], label_width=CAPTION_WIDTH)


def sample_thumbnails(frames: Frames) -> list[Image.Image]:
    """Select `COLUMNS` evenly spaced frames of a video (F, H, W, 3) and resize them.

    Each thumbnail is `FRAME_HEIGHT` pixels tall.
    """
    size = (max(1, round(FRAME_HEIGHT * frames.shape[2] / frames.shape[1])), FRAME_HEIGHT)
    return [image.resize(size, Image.Resampling.LANCZOS) for image in sample_strip(frames)]


def sample_strip(frames: Frames, count: int = COLUMNS) -> list[Image.Image]:
    """Select evenly spaced frames of a video (F, H, W, 3), from the first to the last."""
    return [Image.fromarray(frames[n]) for n in get_evenly_spaced_indices(len(frames), count)]


def resize_frame(frame: NDArray[np.uint8], size: tuple[int, int]) -> Image.Image:
    """Convert a frame (H, W, 3) to an image of the given (width, height)."""
    return Image.fromarray(frame).resize(size, Image.Resampling.LANCZOS)
