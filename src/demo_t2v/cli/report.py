"""The `demo-t2v evaluate report` command, which compares results side by side."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from demo_t2v.cli.terminal import progress_bar
from demo_t2v.core.atomic_io import append_line, atomic_write, make_folder, move_to_backup


def report(
    files: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE.json...", help="Result files from the other evaluate commands."
        ),
    ],
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="Folder for report.html, report.tex and report.md. A file that you wrote or "
            "edited is moved to .changed/ first.",
        ),
    ] = None,
    quote: Annotated[
        str | None,
        typer.Option(
            metavar="BENCHMARK",
            show_default="inferred from the results",
            help="Include the paper's results for msr-vtt-2048, msr-vtt, ucf-101, webvid-10m, "
            "evalcrafter or vbench.",
        ),
    ] = None,
) -> None:
    """Compare models with tables, paired tests, plots and sample frames."""
    with progress_bar("comparing the results", None):
        from demo_t2v.evaluation.report.rendering import render_report, render_samples
        from demo_t2v.evaluation.report.sections import make_sections

        if out is not None:
            make_folder(out)
        sections = make_sections(files, quote)
    if out is None:
        typer.echo(render_report("md", sections), nl=False)
        return
    with progress_bar("reading sample frames", None):
        strips, missing = render_samples(
            [column for section in sections for column in section.columns]
        )
    for text in missing:
        typer.echo(f"demo-t2v: {text}", err=True)
    with progress_bar("rendering the report", None):
        texts = {
            f"report.{extension}": render_report(extension, sections, strips, missing)
            for extension in ("html", "tex", "md")
        }
    for name, text in texts.items():
        _write_report(out / name, text)
        typer.echo(out / name)


def _write_report(file: Path, text: str) -> None:
    """Write a report file and record its hash. An existing file with another hash is backed up."""
    record = file.with_name(".report.sha256")
    known = record.read_bytes() if record.is_file() and os.access(record, os.R_OK) else b""
    with atomic_write(file) as partial:
        partial.write_text(text, encoding="utf-8")
        digest = _hash_lines(partial)
        try:
            if file.is_file() and _hash_lines(file) not in known + digest:
                backup = move_to_backup(file)
                typer.echo(f"demo-t2v: Moved {file} to {backup}. It may hold your text.", err=True)
        except OSError as error:
            raise OSError(
                f"{file} may hold your text, but cannot be backed up ({error.filename}: "
                f"{error.strerror}). Rename the report, or choose another --out."
            ) from None
    if digest not in known:
        with suppress(OSError):  # at worst, the next command makes a needless backup
            append_line(record, digest)


def _hash_lines(file: Path) -> bytes:
    """Hash a text file, ignoring the style of its line endings."""
    return hashlib.sha256(b"\n".join(file.read_bytes().splitlines())).hexdigest().encode()
