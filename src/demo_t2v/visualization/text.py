"""Draw text with Pillow's built-in font."""

from __future__ import annotations

import math
import textwrap
import unicodedata
from functools import cache, lru_cache
from itertools import groupby
from typing import Any, Final

from PIL import Image, ImageDraw, ImageFont

from demo_t2v.core.messages import warn_once

_FONT_SIZE: Final = 16
MARGIN: Final = 8
LINE_HEIGHT: Final = 20
_CHAR_WIDTH: Final = 8  # average character width, in pixels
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


def has_glyph(character: str) -> bool:
    """Return True if the label font can draw the character."""
    return character.isascii() or character in _FONT_SYMBOLS


def _replace_missing_glyph(character: str) -> str:
    """Return the nearest text that the label font can draw, or else the character itself."""
    if has_glyph(character):
        return character
    if character in _ASCII_SPELLINGS:
        return _ASCII_SPELLINGS[character]
    if (parts := unicodedata.normalize("NFKD", character)) != character:
        return "".join(map(_replace_missing_glyph, parts))
    category = unicodedata.category(character)
    if category in ("Mn", "Cf") and unicodedata.combining(character) != _OVERLAY:
        return ""  # accents and invisible characters
    return "-" if category == "Pd" else character


def _get_glyph_style(character: str) -> str:
    """Return the style that a replacement loses, such as `<super>` or `<fraction>`, or ""."""
    tag = unicodedata.decomposition(character).partition(" ")[0]
    has_spelling = character in _FONT_SYMBOLS or character in _ASCII_SPELLINGS
    return tag if tag.startswith("<") and not has_spelling else ""


def replace_missing_glyphs(text: str) -> str:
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
    text = replace_missing_glyphs(text)
    if not all(map(has_glyph, text)):
        warn_once("Some characters in the labels appear as boxes, because the font lacks them.")
    max_chars = (width - MARGIN) // _CHAR_WIDTH
    while True:  # capitals and digits are wider than the average
        is_narrow = any(len(word) > max_chars for word in text.split())
        lines = textwrap.wrap(
            text,
            max_chars,
            max_lines=most,
            placeholder=_PLACEHOLDER,
            break_on_hyphens=is_narrow,
        )
        widest = max(map(load_label_font().getlength, lines), default=0)
        if widest <= width - margin or max_chars == 1:
            return lines
        max_chars -= 1


def count_label_lines(height: int) -> int:
    """Count the lines that a label of this height in pixels can show."""
    return max(1, height // LINE_HEIGHT)


def fits_label(text: str, width: int, lines: int) -> bool:
    """Return True if a label of this width in pixels shows the whole text in `lines` lines."""
    if len(text) > lines * width // _CHAR_WIDTH:
        return False
    return len(wrap_text(text, width, None, MARGIN)) <= lines


def measure_label(text: str) -> int:
    """Return the width in pixels of a label that shows the text on one line."""
    length: float = max(load_label_font().getlength(text), len(text) * _CHAR_WIDTH)
    return math.ceil(length) + 2 * MARGIN


@lru_cache(maxsize=128)  # each frame of the largest grid video repeats the same 65 labels
def draw_label(
    text: str, width: int, height: int, anchor: str = "rm", scale: int = 1
) -> Image.Image:
    """Render wrapped text on a white background.

    `anchor` aligns the text to the right ("rm") or to the bottom center ("md"). `scale` enlarges
    the text.
    """
    image = Image.new("RGB", (width, height), "white")
    margin = MARGIN if anchor == "rm" else 0
    lines = "\n".join(wrap_text(text, width // scale, count_label_lines(height // scale), margin))
    inset = MARGIN * scale
    position = (width - inset, height / 2) if anchor == "rm" else (width / 2, height - inset / 2)
    font, align = load_label_font(scale), "right" if anchor == "rm" else "center"
    ImageDraw.Draw(image).text(position, lines, "black", font, anchor, align=align)
    return image


@cache
def load_label_font(scale: int = 1) -> Any:
    """Load the font used for labels and charts."""
    return ImageFont.load_default(_FONT_SIZE * scale)
