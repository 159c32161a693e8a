"""Grids of frames with labels."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageFont

from demo_t2v.data.clips.whole_clips import Frames, read_frames, spread_indices

COLUMNS: Final = 6
"""Frames in a row of a contact sheet."""
SIDE: Final = 96
"""Height of a contact sheet's frames in pixels."""
CAPTION: Final = 300
"""Width of a contact sheet's captions in pixels."""
GAP: Final = 4
"""Space between the images of a labelled grid, in pixels."""
_MARGIN, _LINE, _LETTER = 8, 20, 8  # beside a label; height of a line; mean width of a letter
_LINES: Final = 6  # above a column


def image_grid(
    rows: Sequence[Sequence[Image.Image]], gap: int = 0, mode: str = "RGB", fill: str = "white"
) -> Image.Image:
    """Rows of images on one picture, `gap` pixels apart; there must be an image in each row.

    A row is as high as its first image. `mode` and `fill` are the picture's mode and background as
    Pillow names them.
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


def labelled_grid(
    rows: Sequence[tuple[str, Sequence[Image.Image]]],
    heads: Sequence[str] = (),
    title: str = "",
    label_width: int = 200,
) -> Image.Image:
    """Images of one size: a text left of each row, a head above each column, a title above all.

    A text that is too long for its place ends in an ellipsis.
    """
    width, height = rows[0][1][0].size
    table = [[label(text, label_width, height), *images] for text, images in rows]
    if heads:
        lines = max(len(wrap(head, width, _LINES)) for head in heads)
        corner = label("", label_width, lines * _LINE + _MARGIN)
        table.insert(0, [corner, *(label(head, width, corner.height, "md") for head in heads)])
    grid = image_grid(table, gap=GAP)
    if not title:
        return grid
    lines = len(wrap(title, grid.width, _LINES))
    return image_grid([[label(title, grid.width, lines * _LINE + _MARGIN, "md")], [grid]])


def wrap(text: str, width: int, most: int) -> list[str]:
    """The text in at most `most` lines of about `width` pixels; it may end in an ellipsis."""
    letters = (width - _MARGIN) // _LETTER
    return textwrap.wrap(text, letters, max_lines=most, placeholder=" \N{HORIZONTAL ELLIPSIS}")


@cache
def label(text: str, width: int, height: int, anchor: str = "rm") -> Image.Image:
    """The text in lines on white: "rm" at the right, "md" in the middle below."""
    picture = Image.new("RGB", (width, height), "white")
    lines = "\n".join(wrap(text, width, height // _LINE))
    place = (width - _MARGIN, height / 2) if anchor == "rm" else (width / 2, height - _MARGIN / 2)
    ImageDraw.Draw(picture).text(place, lines, "black", label_font(), anchor, align="center")
    return picture


@cache
def label_font() -> Any:
    """The font of labels and charts."""
    return ImageFont.load_default(16)


def frame_strip(file: Path) -> Image.Image:
    """`COLUMNS` frames of a video or of a folder of PNG frames in a row, spread evenly.

    The picture is RGBA, and clear between the frames. Raises data.video.VideoError, OSError.
    """
    return image_grid([frame_cells(read_frames(file))], gap=2, mode="RGBA", fill="#00000000")


def contact_sheet(videos: Iterable[tuple[Path, str]]) -> Image.Image:
    """A row for each (file, prompt): the prompt, then frames spread evenly over the video.

    A file is a video or a folder of PNG frames; there must be one. Raises data.video.VideoError,
    OSError.
    """
    rows = [(prompt, frame_cells(read_frames(file))) for file, prompt in videos]
    return labelled_grid(rows, label_width=CAPTION)


def frame_cells(frames: Frames) -> list[Image.Image]:
    """`COLUMNS` of the frames (F, H, W, 3), evenly spread, each `SIDE` pixels high."""
    size = (max(1, round(SIDE * frames.shape[2] / frames.shape[1])), SIDE)
    return [resized(frames[index], size) for index in spread_indices(len(frames), COLUMNS)]


def resized(frame: NDArray[np.uint8], size: tuple[int, int]) -> Image.Image:
    """A frame (H, W, 3) as a picture of this width and height."""
    return Image.fromarray(frame).resize(size, Image.Resampling.LANCZOS)
