"""Shorten the labels of a drawing, so that they fit their space and still differ."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Final

from demo_t2v.visualization.text import (
    MARGIN,
    fits_label,
    has_glyph,
    replace_missing_glyphs,
    wrap_text,
)

_MISSING_TEXT: Final = "[...]"
"""Replaces text that the font lacks."""
_ELLIPSIS: Final = "\N{HORIZONTAL ELLIPSIS}"
_MAX_CHARACTERS: Final = 400
_MAX_ID_LENGTH: Final = 12


def fit_labels(texts: Sequence[str], width: int, lines: int, ids: Sequence[str] = ()) -> list[str]:
    """Return a distinct label for each text, of at most `lines` lines of `width` pixels.

    A long text loses its middle, so a path keeps its end. If two labels would be equal, or the font
    lacks a character, all labels start with their `ids`, or with numbers if the IDs are unsuitable.
    """
    spelled = [replace_missing_glyphs(" ".join(text.split())) for text in texts]
    drawable = [_hide_missing_text(text) for text in spelled]
    labels = [_shorten("", text, width, lines) for text in drawable]
    visible = [label for label in labels if label]
    if drawable == spelled and len(set(visible)) == len(visible):
        return labels
    if not are_legible_ids(ids):
        ids = [str(number) for number in range(1, len(texts) + 1)]
    return [
        _shorten(f"{key}: ", text, width, lines) for key, text in zip(ids, drawable, strict=True)
    ]


def wrap_label(text: str, width: int) -> list[str]:
    """Return the whole text in lines of at most `width` pixels, keeping its own line breaks."""
    drawable = (_hide_missing_text(replace_missing_glyphs(line)) for line in text.splitlines())
    return [part for line in drawable for part in wrap_text(line, width, None, MARGIN)]


def are_legible_ids(ids: Sequence[str]) -> bool:
    """Return True if there are IDs, and they are short, distinct and in the font."""
    are_short = all(len(key) <= _MAX_ID_LENGTH for key in ids)
    return are_short and 0 < len(ids) == len(set(ids)) and all(map(has_glyph, "".join(ids)))


def _hide_missing_text(text: str) -> str:
    """Replace each run of characters that the font lacks, also across spaces."""
    result = ""
    for is_drawable, characters in groupby(text, has_glyph):
        if is_drawable:
            result += "".join(characters)
        else:
            result = result.removesuffix(f"{_MISSING_TEXT} ") + _MISSING_TEXT
    return result


def _shorten(prefix: str, text: str, width: int, lines: int) -> str:
    """Remove the middle of `text` until it fits after `prefix`."""
    label, kept = prefix + text, min(len(text), _MAX_CHARACTERS) // 2
    while kept > 1 and not fits_label(label, width, lines):
        kept -= 1
        label = f"{prefix}{text[:kept]}{_ELLIPSIS}{text[-kept:]}"
    return label
