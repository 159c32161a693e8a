"""Write the files of a report, keeping any that the user wrote or edited."""

from __future__ import annotations

import csv
import hashlib
import io
import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.atomic_io import append_line, atomic_write, move_to_backup
from demo_t2v.core.progress import report_phase
from demo_t2v.data.folder import REPORT_HASHES
from demo_t2v.evaluation.report.players import build_gallery
from demo_t2v.evaluation.report.rendering import render_report
from demo_t2v.evaluation.report.sections import Section
from demo_t2v.evaluation.results import EvaluationResults, format_key

_log = logging.getLogger(__name__)
_FIRST_KEYS: Final = ("column", "name", "prompt")
_FORMULA_STARTS: Final = ("=", "+", "-", "@", "\t", "\r")


def write_report(sections: Sequence[Section], out: Path) -> list[Path]:
    """Write report.html, report.tex and report.md into an existing folder, and return them."""
    with report_phase("embedding the videos"):
        gallery = build_gallery([column for section in sections for column in section.columns])
    for text in gallery.problems:
        _log.warning("%s", text.encode(errors="replace").decode())  # a name may not be UTF-8
    with report_phase("rendering the report"):
        texts = {
            out / f"report.{extension}": render_report(extension, sections, gallery)
            for extension in ("html", "tex", "md")
        }
    for file, text in texts.items():
        write_report_file(file, text)
    return [*texts]


def write_report_file(file: Path, text: str) -> None:
    """Write a text file with `replace_report_file`."""
    with replace_report_file(file) as partial:
        partial.write_text(text, encoding="utf-8", errors="replace", newline="\n")


@contextmanager
def replace_report_file(file: Path) -> Iterator[Path]:
    """Yield a path to write the new file to. An old file that no report wrote is backed up."""
    record = file.with_name(REPORT_HASHES)
    known = record.read_bytes() if record.is_file() and os.access(record, os.R_OK) else b""
    with atomic_write(file) as partial:
        yield partial
        digest = _hash_lines(partial)
        try:
            if file.is_file() and _hash_lines(file) not in known + digest:
                backup = move_to_backup(file)
                _log.warning("Moved %s to %s. It may hold your changes.", file, backup)
        except OSError as error:
            raise OSError(
                f"{file} may hold your changes, but cannot be backed up ({error.filename}: "
                f"{error.strerror}). Rename the report, or choose another --out."
            ) from None
    if digest not in known:
        with suppress(OSError):  # at worst, the next command makes a needless backup
            append_line(record, digest)


def _hash_lines(file: Path) -> bytes:
    """Hash a file, ignoring the style of its line endings."""
    return hashlib.sha256(b"\n".join(file.read_bytes().splitlines())).hexdigest().encode()


def format_score_table(
    results: Sequence[EvaluationResults], fields: Sequence[Mapping[str, Any]] = ()
) -> str:
    """Return a table with one row per video. Its byte order mark tells Excel the encoding.

    `fields` has further values for the rows of each result.
    """
    rows = [
        {"column": item.subject, **own, **row}
        for item, own in zip(results, fields or [{}] * len(results), strict=True)
        for row in item.videos
    ]
    keys = dict.fromkeys((*_FIRST_KEYS, *(key for row in rows for key in row if key != "sha256")))
    stream = io.StringIO()
    writer = csv.writer(stream, lineterminator="\n", quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(map(format_key, keys))
    writer.writerows([_escape(row.get(key, "")) for key in keys] for row in rows)
    return "\N{BYTE ORDER MARK}" + stream.getvalue()


def _escape(value: Any) -> Any:
    """Prefix text that a spreadsheet would run as a formula with an apostrophe."""
    return f"'{value}" if isinstance(value, str) and value.startswith(_FORMULA_STARTS) else value
