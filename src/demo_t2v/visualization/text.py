"""Draw text with Pillow's built-in font."""

from __future__ import annotations

import textwrap
import unicodedata
from functools import cache, lru_cache
from itertools import groupby
from typing import Any, Final

from PIL import Image, ImageDraw, ImageFont

from demo_t2v.core.messages import warn_once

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
    max_chars = (width - MARGIN) // _CHAR_WIDTH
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
    margin = MARGIN if anchor == "rm" else 0
    lines = "\n".join(wrap_text(text, width, height // LINE_HEIGHT, margin))
    position = (width - MARGIN, height / 2) if anchor == "rm" else (width / 2, height - MARGIN / 2)
    ImageDraw.Draw(image).text(position, lines, "black", load_label_font(), anchor, align="center")
    return image


@cache
def load_label_font() -> Any:
    """Load the font used for labels and charts."""
    return ImageFont.load_default(16)
