"""`demo-t2v compare`: generate the same prompts with several settings, and score the videos."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from demo_t2v.cli.compare_results import make_scorer, write_results
from demo_t2v.cli.flag_names import normalize_flag
from demo_t2v.cli.options import ConfigFile, Overwrite, add_config_options
from demo_t2v.cli.reporting import show_progress
from demo_t2v.cli.scoring import (
    METRIC_OPTIONS,
    RealVideos,
    Resolution,
    pop_metric_options,
)
from demo_t2v.cli.terminal import progress_bar
from demo_t2v.cli.videos import (
    PromptArguments,
    PromptOption,
    build_inference_config,
    build_jobs,
    read_prompt_file,
)
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import get_inference_options
from demo_t2v.core.errors import CommandStopped, ConfigError, UserError
from demo_t2v.core.file_names import get_public_name, slugify
from demo_t2v.core.launch import get_world_size
from demo_t2v.core.limits import MAX_COMPARED_VALUES
from demo_t2v.core.messages import escape_control_characters, truncate_text
from demo_t2v.inference.comparison import (
    UNSET,
    Comparison,
    compare_run,
    compare_values,
    parse_variation,
)
from demo_t2v.inference.storage import is_local_folder
from demo_t2v.inference.workload import Workload

_EXAMPLES: Final = """Examples:

demo-t2v compare --prompts prompts/examples.csv --run runs/backward

demo-t2v compare "a dog runs in the park" --vary guidance_scale=1,2,4

demo-t2v compare --prompts prompts/examples.csv --vary model=tiny,toys"""
SETTINGS: Final = {"epilog": _EXAMPLES}
_MAX_BAR_LABEL: Final = 20
_OMITTED_OPTIONS: Final = ("out", "deepspeed_config")


@add_config_options(
    *(key for key in get_inference_options() if key not in _OMITTED_OPTIONS), more=METRIC_OPTIONS
)
def compare(
    words: PromptArguments = None,
    vary: Annotated[
        list[str] | None,
        typer.Option(
            metavar="OPTION=A,B,...",
            help=f"An option of `generate` with 2 to {MAX_COMPARED_VALUES} values. Quote values "
            f"that contain commas as in CSV. `{UNSET}` leaves the option unset.",
        ),
    ] = None,
    run: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="Compare a training run's base model, up to four checkpoints and final weights.",
        ),
    ] = None,
    prompt: PromptOption = None,
    out: Annotated[
        str | None,
        typer.Option(
            metavar="FOLDER",
            show_default="outputs/compare-NAME-PROMPTS",
            help="Folder for the videos, scores and report.",
        ),
    ] = None,
    config: ConfigFile = None,
    overwrite: Overwrite = False,
    real: RealVideos = None,
    resolution: Resolution = None,
    **options: Any,
) -> None:
    """Compare checkpoints or settings side by side, with scores.

    All columns get the same prompts and seeds, and the first column is the baseline. Existing
    videos are reused.
    """
    if get_world_size() > 1:
        raise UserError("`compare` runs in one process. To use several GPUs, pass --engine ray.")
    networks = pop_metric_options(options)
    settings = build_inference_config(config, words or [], prompt, options | {"out": out})
    with ExitStack() as stack, progress_bar("preparing", None):
        comparison = _make_comparison(settings, vary or [], run, has_file=config is not None)
        folder = _choose_folder(settings, comparison)
        _check_folder(folder, run, real)
        new_folders = [folder / column.name for column in comparison.columns]
        new_folders = [
            path for path in (*new_folders, folder, *folder.parents) if not path.exists()
        ]
        stack.callback(_remove_empty_folders, new_folders)
        read = cache(read_prompt_file)  # stdin can be read only once
        workloads = comparison.prepare(folder, partial(build_jobs, read=read), overwrite)
        scorer = make_scorer(workloads, networks, real, resolution, run)
        comparison.check_models(workloads)
        stack.pop_all()
    _generate_columns(comparison, workloads)
    write_results(comparison, workloads, folder, scorer)


def _make_comparison(
    settings: InferenceConfig, vary: Sequence[str], run: Path | None, has_file: bool
) -> Comparison:
    if len(vary) + (run is not None) != 1:
        raise ConfigError(
            "Pass either one --vary, as in --vary guidance_scale=1,2,4, or --run with the folder "
            "of a training run."
        )
    if run is not None:
        return compare_run(settings, run)
    name, equals, rest = vary[0].partition("=")
    key, values = parse_variation(f"{normalize_flag(name.strip().lstrip('-'))}{equals}{rest}")
    if not has_file and settings.model_fields_set & {key, *InferenceConfig.pairs.get(key, ())}:
        raise ConfigError(f"{key} is both set and varied. Move its value into the list of --vary.")
    return compare_values(settings, key, values)


def _choose_folder(settings: InferenceConfig, comparison: Comparison) -> Path:
    if "out" not in settings.model_fields_set:
        file = settings.infer_dataset.csv_path
        prompts = settings.prompt or (file.stem if file else "")
        return Path(settings.out, slugify(f"compare {comparison.name} {prompts}", 60))
    if not is_local_folder(settings.out):
        raise ConfigError(
            f"A comparison needs a local output folder, but got {get_public_name(settings.out)}."
        )
    return Path(settings.out)


def _check_folder(folder: Path, run: Path | None, real: Path | None) -> None:
    """Raise ConfigError if the videos would end up in the run's models or among the real videos."""
    if run and folder.resolve() == run.resolve():
        raise ConfigError(f"--out {folder} is the run itself. Pass --out {folder / 'comparison'}.")
    if real and folder.resolve().is_relative_to(real.resolve()):
        raise ConfigError(
            f"The videos in {folder} would count as real videos. Pass an --out outside of {real}."
        )


def _remove_empty_folders(folders: Sequence[Path]) -> None:
    for folder in folders:
        with suppress(OSError):
            folder.rmdir()


def _generate_columns(comparison: Comparison, workloads: Sequence[Workload]) -> None:
    """Generate all columns, even if videos fail in some. Raises CommandStopped in that case."""
    problems = []
    for column, work in zip(comparison.columns, workloads, strict=True):
        label, began = escape_control_characters(column.label), time.monotonic()
        if work.missing:
            with show_progress(work, label=truncate_text(label, _MAX_BAR_LABEL)) as display:
                work.run(display)
        summary = work.summarize()
        counts = [f"{len(summary.videos)} generated in {time.monotonic() - began:.0f} s"]
        counts = counts * bool(work.missing) + [f"{summary.skipped} reused"] * bool(summary.skipped)
        typer.echo(f"{label}: {', '.join(counts)} ({work.folder.path.as_posix()})", err=True)
        if summary.problem:
            problems.append(f"{column.label}: {summary.problem}")
    if problems:
        raise CommandStopped(f"{problems[0]} The other videos are kept for the next command.")
