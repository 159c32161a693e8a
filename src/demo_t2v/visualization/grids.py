"""Labeled grids of video frames."""

from __future__ import annotations

import textwrap
import unicodedata
from collections.abc import Iterable, Sequence
from functools import cache, lru_cache
from itertools import groupby
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageFont

from demo_t2v.core.messages import warn_once
from demo_t2v.data.clips.whole_clips import Frames, get_evenly_spaced_indices, read_frames

COLUMNS: Final = 6
"""Number of frames per row of a contact sheet."""
FRAME_HEIGHT: Final = 96
"""Frame height in a contact sheet, in pixels."""
CAPTION_WIDTH: Final = 300
"""Caption width in a contact sheet, in pixels."""
GAP: Final = 4
"""Spacing between the images of a labeled grid, in pixels."""
_MARGIN: Final = 8
_LINE_HEIGHT: Final = 20
_CHAR_WIDTH: Final = 8  # average character width, in pixels
_MAX_HEADER_LINES: Final = 6
_PLACEHOLDER: Final = " \N{HORIZONTAL ELLIPSIS}"
_FONT_SYMBOLS: Final = "©«°±´·»‘’“”…‹›⁄™"  # noqa: RUF001  (Pillow's font has these and ASCII)
_ASCII_SPELLINGS: Final = {
    **dict(zip("øØłŁđĐðÐħĦı¿¡„‚×−•", "oOlLdDdDhHi?!\"'x-*", strict=True)),  # noqa: RUF001
    "ß": "ss",
    "æ": "ae",
    "Æ": "AE",
    "œ": "oe",
    "Œ": "OE",
    "þ": "th",
    "Þ": "Th",
    "€": "EUR",
    "£": "GBP",
    "≠": "!=",
    "ª": "a",
    "º": "o",
}
_OVERLAY: Final = 1
"""Unicode's combining class for marks that strike through, and so negate, a character."""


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
        corner = draw_label("", label_width, lines * _LINE_HEIGHT + _MARGIN)
        table.insert(0, [corner, *(draw_label(head, width, corner.height, "md") for head in heads)])
    grid = make_image_grid(table, gap=GAP)
    if not title:
        return grid
    lines = len(wrap_text(title, grid.width, _MAX_HEADER_LINES))
    return make_image_grid(
        [[draw_label(title, grid.width, lines * _LINE_HEIGHT + _MARGIN, "md")], [grid]]
    )


def _replace_missing_glyph(character: str) -> str:
    """Return the nearest text that the label font can draw, and warn if there is none."""
    if character.isascii() or character in _FONT_SYMBOLS:
        return character
    if character in _ASCII_SPELLINGS:
        return _ASCII_SPELLINGS[character]
    if (parts := unicodedata.normalize("NFKD", character)) != character:
        return "".join(map(_replace_missing_glyph, parts))
    category = unicodedata.category(character)
    if category in ("Mn", "Cf") and unicodedata.combining(character) != _OVERLAY:
        return ""  # accents and invisible characters
    if category == "Pd":
        return "-"
    warn_once("Some characters in the labels appear as boxes, because the font lacks them.")
    return character


def _get_glyph_style(character: str) -> str:
    """Return the style that a replacement loses, such as `<super>` or `<fraction>`, or ""."""
    tag = unicodedata.decomposition(character).partition(" ")[0]
    has_spelling = character in _FONT_SYMBOLS or character in _ASCII_SPELLINGS
    return tag if tag.startswith("<") and not has_spelling else ""


def _replace_missing_glyphs(text: str) -> str:
    """Spell text with the font's characters, keeping exponents and fractions apart from numbers."""
    result = ""
    for style, characters in groupby(text, _get_glyph_style):
        if style == "<super>":
            result += "^"
        elif result[-1:].isdigit():
            result += {"<sub>": "_", "<fraction>": " "}.get(style, "")
        template = "({})" if style == "<circle>" else "{}"
        result += "".join(template.format(_replace_missing_glyph(each)) for each in characters)
    return result


def wrap_text(text: str, width: int, most: int | None, margin: int = 0) -> list[str]:
    """Wrap text to fit `width - margin` pixels, with an ellipsis after `most` lines, if set."""
    text = _replace_missing_glyphs(text)
    max_chars = (width - _MARGIN) // _CHAR_WIDTH
    while True:  # capitals and digits are wider than the average
        lines = textwrap.wrap(text, max_chars, max_lines=most, placeholder=_PLACEHOLDER)
        widest = max(map(load_label_font().getlength, lines), default=0)
        if widest <= width - margin or max_chars == 1:
            return lines
        max_chars -= 1


@lru_cache(maxsize=128)  # each frame of the largest grid video repeats the same 65 labels
def draw_label(text: str, width: int, height: int, anchor: str = "rm") -> Image.Image:
    """Render wrapped text on a white background.

    `anchor` aligns the text to the right ("rm") or to the bottom center ("md").
    """
    image = Image.new("RGB", (width, height), "white")
    margin = _MARGIN if anchor == "rm" else 0
    lines = "\n".join(wrap_text(text, width, height // _LINE_HEIGHT, margin))
    position = (
        (width - _MARGIN, height / 2) if anchor == "rm" else (width / 2, height - _MARGIN / 2)
    )
    ImageDraw.Draw(image).text(position, lines, "black", load_label_font(), anchor, align="center")
    return image


@cache
def load_label_font() -> Any:
    """Load the font used for labels and charts."""
    return ImageFont.load_default(16)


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
