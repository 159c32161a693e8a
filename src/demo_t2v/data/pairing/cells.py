"""Convert the cells of a table to text, and their text to values."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

QUOTED: Final = re.compile(r"""'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+\"""", re.DOTALL)

Cells = Mapping[str, Sequence[Any]]
"""A mapping from each normalized column name to the cells sampled from that column."""


def format_path(cell: Any) -> str:
    """Convert a cell to a path, restoring integer IDs that a spreadsheet stored as floats."""
    if isinstance(cell, str):
        return cell.strip()
    if isinstance(cell, float) and cell.is_integer():
        return str(int(cell))
    return "" if cell is None else str(cell)


def parse_literal(text: str) -> Any:
    """Decode a JSON or Python literal, or return None if it is invalid."""
    for parse in (json.loads, ast.literal_eval):
        with suppress(ValueError, SyntaxError, TypeError, RecursionError):
            return parse(text)
    return None
