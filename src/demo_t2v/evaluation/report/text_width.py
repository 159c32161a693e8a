"""Estimate how wide a report's text is, and choose where long names may break.

Widths are in em and are rounded up from those of Computer Modern at 8 pt.
"""

from __future__ import annotations

import re
from string import ascii_uppercase, digits
from typing import Final

_CHARACTER_WIDTHS: Final = {
    **dict.fromkeys(f"{ascii_uppercase}&+<=>@_^~w\N{MINUS SIGN}", 0.83),
    **dict.fromkeys("#%m", 0.89),
    **dict.fromkeys("JSbdhknpquvxy", 0.59),
    **dict.fromkeys(f'{digits}"$*/?\\acegoz{{}}↑↓', 0.535),
    **dict.fromkeys("I()rst", 0.42),
    **dict.fromkeys(" \N{NO-BREAK SPACE}!',-.:;[]`fijl|", 0.355),
    "M": 0.97,
    "W": 1.1,
}
_OTHER_WIDTH: Final = 1.0
_WORD: Final = re.compile(r"[^ ]+ *")
_SEGMENT: Final = re.compile(r"[^/\\_=-]*[/\\_=-]+ *|[^/\\_=-]+")
"""A part of a word up to a separator, such as one folder of a path."""


def estimate_width(text: str) -> float:
    """Estimate the width of one line in em, without its trailing spaces."""
    return sum(_CHARACTER_WIDTHS.get(character, _OTHER_WIDTH) for character in text.rstrip(" "))


def split_into_segments(text: str) -> list[str]:
    """Split text after each space and after each separator, such as `/` or `_`."""
    return [segment for word in _WORD.findall(text) for segment in _SEGMENT.findall(word)]


def split_to_fit(text: str, width: float) -> list[str]:
    """Split text into pieces of at most `width` em, which keep their trailing spaces.

    A word that is too wide is split after its separators, and anywhere if that is not enough.
    """
    pieces = []
    for word in _WORD.findall(re.sub(r"[^\S\xa0]+", " ", text)):
        if estimate_width(word) <= width:
            pieces.append(word)
            continue
        for segment in _SEGMENT.findall(word):
            pieces += _fill_lines([*segment], width)
    return pieces


def wrap_to_width(text: str, width: float) -> list[str]:
    """Wrap text into lines of at most `width` em."""
    return [line.rstrip(" ") for line in _fill_lines(split_to_fit(text, width), width)]


def _fill_lines(pieces: list[str], width: float) -> list[str]:
    lines: list[str] = []
    for piece in pieces:
        if lines and estimate_width(lines[-1] + piece) <= width:
            lines[-1] += piece
        else:
            lines.append(piece)
    return lines
