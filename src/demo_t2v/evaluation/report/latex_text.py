"""Format a report's text and table cells for LaTeX. Widths are relative to `FONT_SIZE`."""

from __future__ import annotations

import math
import re
from typing import Final

from demo_t2v.evaluation.report.text_width import estimate_width, split_to_fit

FONT_SIZE: Final = 8
"""The font size of the tables in points, as set in `report.tex`."""
_ESCAPES: Final = str.maketrans(
    {
        "\\": r"\textbackslash{}",
        **{character: f"\\{character}" for character in "&%$#_{}"},
        "~": r"\textasciitilde{}",
        "^": r"\textasciicircum{}",
        "<": r"\textless{}",
        ">": r"\textgreater{}",
        "|": r"\textbar{}",
        "`": r"\textasciigrave{}",
        '"': r"\textquotedbl{}",
        "[": "{[}",  # LaTeX would parse "[" after a line break as an optional argument
        "↑": r"$\uparrow$",
        "↓": r"$\downarrow$",
        "\N{ZERO WIDTH SPACE}": r"\allowbreak{}",
    }
)
_UNSUPPORTED: Final = r"(?:[^\x00-\u017fȘșȚț“”„\u2013\u2014\u2018\u2019…]|[ĦħĸĿŀŉŦŧ\u017f])"
"""A character that pdfLaTeX cannot typeset in the T1 font encoding, which reports require."""
_NON_LATIN_TEXT: Final = re.compile(
    rf"{_UNSUPPORTED}+(?:(?:[ ,.]|\\allowbreak\{{\}})+{_UNSUPPORTED}+)*"
)
_MAX_WORD_WIDTH: Final = 30.0
"""The widest word that fits on a line of a caption or note."""


def escape_latex(text: str) -> str:
    """Collapse text onto one line and escape it for LaTeX."""
    escaped = " ".join(text.split()).translate(_ESCAPES)
    return re.sub(r"-(?=-)", "-{}", escaped)  # consecutive hyphens would become a dash


def format_latex_length(width: float) -> str:
    """Format a width in points. LaTeX's own em is not the font size."""
    return f"{math.ceil(width * FONT_SIZE)}pt"


def format_latex_text(text: str, width: float = _MAX_WORD_WIDTH) -> str:
    """Escape text, and let LaTeX break the words that are wider than `width`."""
    pieces = split_to_fit(text, width)
    joined = re.sub("(?<=[ -])\N{ZERO WIDTH SPACE}", "", "\N{ZERO WIDTH SPACE}".join(pieces))
    return re.sub(r" (?=\$\\(up|down)arrow\$$)", "~", escape_latex(joined))


def format_latex_box(text: str, width: float, baseline: str) -> str:
    """Escape text, and wrap it if it is wider than `width`.

    `baseline` is "t" or "b", and selects the line that aligns with the rest of the row.
    """
    escaped = format_latex_text(text, width)
    if estimate_width(text) <= width:
        return escaped
    return rf"\parbox[{baseline}]{{{format_latex_length(width)}}}{{\raggedleft {escaped}\strut}}"


def format_latex_value(text: str, width: float) -> str:
    """Format a cell with proper minus signs, and with its interval below its value."""
    value, _, interval = text.partition("\n")
    if interval:
        cell = rf"\reportvalue{{{escape_latex(value)}}}{{{escape_latex(interval)}}}"
    else:
        cell = format_latex_box(value, width, "t")
    return re.sub(r"(?<![\w}])-(?=\d)", "$-$", cell)


def format_latex_note(text: str) -> str:
    r"""Escape a note, and give pdfLaTeX a placeholder for the user's text that it cannot typeset.

    Notes quote file names and prompts, such as Wan's Chinese negative prompt. Only Unicode engines
    define `\Umathchar`.
    """
    guarded = r"\\ifdefined\\Umathchar{}\g<0>\\else{[}...]\\fi{}"
    return _NON_LATIN_TEXT.sub(guarded, format_latex_text(text))
