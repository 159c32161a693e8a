"""The `demo-t2v evaluate vbench export` and `import` commands."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.tables import print_tables
from demo_t2v.config.metavars import PathMetavar
from demo_t2v.core.path_checks import check_writable

vbench = typer.Typer(
    no_args_is_help=True, help="Evaluate videos with VBench, which runs in a separate environment."
)


@vbench.command("export")
def export_(
    folder: Annotated[
        Path, typer.Argument(metavar="FOLDER", help="Output folder of `demo-t2v generate`.")
    ],
    out: Annotated[
        Path,
        typer.Option(
            metavar=PathMetavar("VBENCH_FOLDER"), help="Export folder. Must not exist yet."
        ),
    ],
    full_info: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("FILE.json"),
            help="Path to VBench_full_info.json, if the videos use VBench's standard prompts.",
        ),
    ] = None,
) -> None:
    """Export videos under VBench's file names and print the commands to evaluate them."""
    from demo_t2v.evaluation.vbench import (
        PromptSuite,
        build_vbench_commands,
        export_videos,
        list_coverage_warnings,
    )

    suite = PromptSuite.read(full_info) if full_info else None
    with progress_bar("videos", None) as bar:
        export = export_videos(folder, out, suite, bar.advance)
    if suite:
        for note in list_coverage_warnings(export, suite):
            typer.echo(f"demo-t2v: {note}", err=True)
    typer.echo("\n".join(build_vbench_commands(export, out)))


@vbench.command("import")
def import_(
    files: Annotated[
        list[Path], typer.Argument(metavar="FILES", help="VBench's *_eval_results.json files.")
    ],
    out: Annotated[
        Path | None,
        typer.Option(metavar=PathMetavar("FILE.json"), help="Save the results as JSON."),
    ] = None,
    export: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("VBENCH_FOLDER"),
            help="Export folder, used to look up prompts, seeds and sizes.",
        ),
    ] = None,
    vbench_version: Annotated[
        str | None,
        typer.Option(metavar="VERSION", help="VBench version to record in the results."),
    ] = None,
) -> None:
    """Convert VBench results to the `demo-t2v evaluate` format."""
    from demo_t2v.evaluation.results import build_results_table, check_output, replace_results
    from demo_t2v.evaluation.vbench import read_export
    from demo_t2v.evaluation.vbench_results import import_scores

    if out is not None:
        check_output(out, [*files, export])
        check_writable(out)
    results = import_scores(files, read_export(export) if export else None, vbench_version)
    try:
        if out is not None:
            replace_results(results, out)
    finally:  # print the scores even if the disk is full
        print_tables(build_results_table(results))
