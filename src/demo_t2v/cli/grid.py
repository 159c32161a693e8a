"""`demo-t2v grid`: combine content prompts with motion prompts in a contact sheet."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any, Final

import typer

from demo_t2v.cli.options import (
    AsJson,
    ConfigFile,
    Overwrite,
    Quiet,
    add_config_options,
    collect_explicit_options,
)
from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.reporting import report_progress
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import get_inference_options
from demo_t2v.config.loader import merge_config, read_yaml
from demo_t2v.config.metavars import FileOrTextMetavar, OverridesMetavar
from demo_t2v.inference.grid import PromptGrid, check_grid, read_grid, save_contact_sheet
from demo_t2v.inference.routing import prepare_workload
from demo_t2v.inference.workload import Workload

_REPLACED_OPTIONS: Final = {
    "infer_dataset.csv_path",
    "infer_dataset.repeat_times",
    "motion",
    "motion_prompt",
}
"""Options of `generate` that are omitted here, because the rows and columns supply their values."""


@add_config_options(*(key for key in get_inference_options() if key not in _REPLACED_OPTIONS))
def grid(
    content: Annotated[
        list[str],
        typer.Option(
            metavar=FileOrTextMetavar("FILE|TEXT"),
            help="Content prompt for a column (repeatable), or one prompt file.",
        ),
    ],
    motion: Annotated[
        list[str],
        typer.Option(
            metavar=FileOrTextMetavar("FILE|TEXT"),
            help="Motion prompt for a row (repeatable), or one prompt file.",
        ),
    ],
    overrides: Annotated[
        list[str] | None,
        typer.Argument(metavar=OverridesMetavar("[KEY=VALUE]..."), show_default=False),
    ] = None,
    config: ConfigFile = None,
    overwrite: Overwrite = False,
    as_json: AsJson = False,
    quiet: Quiet = False,
    **options: Any,
) -> None:
    """Generate every combination of content and motion prompts, and tile them in one video.

    Existing videos are skipped.
    """
    merged = merge_config(
        InferenceConfig,
        read_yaml(config) if config else {},
        config,
        overrides or [],
        collect_explicit_options(options),
    )
    settings: InferenceConfig = merged.validate()
    videos = read_grid(content, motion)
    check_grid(settings, merged.explicit_keys)
    jobs = videos.make_jobs(settings.seed, settings)
    with progress_bar("preparing", None, quiet):
        work = prepare_workload(settings, jobs, overwrite)
    finish = partial(_write_contact_sheet, videos, work, overwrite)
    with report_progress(work, as_json, finish, quiet) as display:
        work.run(display)


def _write_contact_sheet(grid: PromptGrid, work: Workload, overwrite: bool) -> dict[str, str]:
    """Write the contact sheet next to the videos."""
    from demo_t2v.visualization.video_grid import write_grid_video  # imports PyAV

    videos = [*work.list_files().values()]
    write = partial(
        write_grid_video, grid, videos, fps=work.config.fps, video_format=work.config.format
    )
    file = save_contact_sheet(videos[0], write, overwrite)
    return {"grid": str(file)}
