"""The `demo-t2v evaluate report` command, which compares results side by side."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from demo_t2v.cli.progress import progress_bar
from demo_t2v.config.metavars import PathMetavar
from demo_t2v.core.path_checks import make_folder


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
            metavar=PathMetavar("FOLDER"),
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
    """Compare models with tables, paired tests, plots and sample videos."""
    with progress_bar("comparing the results", None):
        from demo_t2v.evaluation.report.files import write_report
        from demo_t2v.evaluation.report.rendering import render_report
        from demo_t2v.evaluation.report.sections import make_sections

        if out is not None:
            make_folder(out)
        sections = make_sections(files, quote)
    if out is None:
        typer.echo(render_report("md", sections), nl=False)
        return
    with progress_bar("writing the report", None):
        written = write_report(sections, out)
    for file in written:
        typer.echo(file)
