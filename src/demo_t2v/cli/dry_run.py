"""`demo-t2v train --dry-run`, which shows the training data and trains nothing."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, TextIO

import typer

from demo_t2v.cli.progress import progress_bar
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.messages import escape_control_characters
from demo_t2v.core.path_checks import check_writable
from demo_t2v.core.progress import report_phase
from demo_t2v.core.shell import join_command
from demo_t2v.data.clips.summary import Status
from demo_t2v.data.folder import DRY_RUNS
from demo_t2v.evaluation.report.files import replace_report_file
from demo_t2v.training.data.sheet_clips import SheetClip, select_evenly
from demo_t2v.training.data.sources import get_dataset_name
from demo_t2v.training.dry_run.listing import Listing, write_listings
from demo_t2v.training.dry_run.plans import DataPlan, plan_config, plan_recipe
from demo_t2v.training.dry_run.run import list_datasets
from demo_t2v.training.lora_config import RUNS, choose_run_name
from demo_t2v.training.recipe.config import Recipe
from demo_t2v.training.recipe.from_scratch import plan_from_scratch
from demo_t2v.training.settings import RunRequest
from demo_t2v.visualization.training_clips import save_clip_sheet

_MAX_SHEET_CLIPS: Final = 60
"""Limit for the clips of all datasets and stages together."""


def show_config_data(request: RunRequest, report: TextIO | None) -> None:
    """Show the data of one training stage."""
    if request.remembered:
        overrides = join_command([*request.remembered.values()])
        _print(f"Using the overrides of earlier commands: {overrides}")
    _show_data(plan_config(request.config), request.config.log_dir, report)


def show_recipe_data(recipe: Recipe, report: TextIO | None) -> None:
    """Show the data of all stages of a recipe."""
    _show_data(plan_recipe(recipe), recipe.out, report)


def show_from_scratch_data(
    clips: Path,
    name: str | None,
    minutes: float | None,
    overrides: Sequence[str],
    report: TextIO | None,
) -> None:
    """Show the data of `--from-scratch`, as its last stage sees it."""
    out = RUNS / choose_run_name(clips, name)
    with progress_bar("preparing the clips", None), TemporaryDirectory() as drafts:
        config = plan_from_scratch(clips, out, minutes, overrides, Path(drafts))
    _show_data([DataPlan(config, is_decoded_first=True)], out, report)


def _show_data(plans: Sequence[DataPlan], run: Path, report: TextIO | None) -> None:
    """Write the CSV and the contact sheet of the run in the folder `run`, and print the summary.

    If `report` is given, it gets one JSON record per dataset.
    """
    if not plans:
        _print("There are no rows to list, because this task renders its own synthetic data.")
        return
    table, sheet = (DRY_RUNS / f"{run.resolve().name}{suffix}" for suffix in (".csv", ".jpg"))
    _check_outputs(plans, table, sheet)
    with progress_bar("checking the data", None):
        listings = [listing for plan in plans for listing in list_datasets(plan)]
        with report_phase("writing the results"):
            with replace_report_file(table) as partial:
                write_listings(listings, partial)
            with replace_report_file(sheet) as partial:
                save_clip_sheet(_collect_sheet_clips(listings), partial)
    for listing in listings:
        counts = listing.count_rows()
        _print(f"{listing.name}: {listing.summarize(counts)}")
        if listing.problem:
            _print(f"Training would stop: {listing.problem}")
        if report:
            record: dict[str, object] = {"dataset": listing.name}
            record |= {status.name.lower(): counts.by_status[status] for status in Status}
            record |= {"problem": listing.problem, "csv": str(table), "sheet": str(sheet)}
            print(json.dumps(record), file=report)
    _print(f"Nothing was trained. {table} lists the rows, and {sheet} shows some clips.")


def _check_outputs(plans: Sequence[DataPlan], table: Path, sheet: Path) -> None:
    """Raise UserError if a file cannot be written, or if training reads the CSV."""
    for plan in plans:
        if any(
            Path(get_dataset_name(d)).resolve() == table.resolve() for d in plan.config.datasets
        ):
            raise ConfigError(
                f"The dry run would replace the caption table {table}. Move it first."
            )
    check_writable(table)
    check_writable(sheet)


def _collect_sheet_clips(listings: Sequence[Listing]) -> list[SheetClip]:
    """Return the clips of all datasets, each with its status unless it is simply trained."""
    clips = [
        clip if row.status is Status.TRAINED else clip._replace(origin=(*clip.origin, row.status))
        for listing in listings
        for row, clip in listing.sheet
    ]
    return select_evenly(clips, _MAX_SHEET_CLIPS)


def _print(line: str) -> None:
    typer.echo(escape_control_characters(line), err=True)
