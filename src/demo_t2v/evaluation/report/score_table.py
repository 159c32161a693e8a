"""Format the per-video scores of several results as one CSV table."""

from __future__ import annotations

import csv
import io
from collections.abc import Sequence
from typing import Any, Final

from demo_t2v.evaluation.results import EvaluationResults, format_key

_FIRST_KEYS: Final = ("column", "name", "prompt")
_FORMULA_STARTS: Final = ("=", "+", "-", "@", "\t", "\r")


def format_score_table(results: Sequence[EvaluationResults]) -> str:
    """Return a table with one row per video. Its byte order mark tells Excel the encoding."""
    rows = [{"column": item.subject, **row} for item in results for row in item.videos]
    keys = dict.fromkeys((*_FIRST_KEYS, *(key for row in rows for key in row if key != "sha256")))
    stream = io.StringIO()
    writer = csv.writer(stream, lineterminator="\n", quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(map(format_key, keys))
    writer.writerows([_escape(row.get(key, "")) for key in keys] for row in rows)
    return "\N{BYTE ORDER MARK}" + stream.getvalue()


def _escape(value: Any) -> Any:
    """Prefix text that a spreadsheet would run as a formula with an apostrophe."""
    return f"'{value}" if isinstance(value, str) and value.startswith(_FORMULA_STARTS) else value
