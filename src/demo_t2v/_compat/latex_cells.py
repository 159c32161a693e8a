"""The LaTeX cell of releases up to 0.21, which needs none of the macros of `report.tex`."""

from __future__ import annotations

import re

from demo_t2v.evaluation.report.latex_text import escape_latex


def format_latex_cell(text: str) -> str:
    """Format a LaTeX cell, using proper minus signs and a smaller font for the interval."""
    value, *interval = map(escape_latex, text.split("\n"))
    joined = " ".join([value, *(f"{{\\footnotesize {item}}}" for item in interval)])
    return re.sub(r"(?<![\w}])-(?=\d)", "$-$", joined)
