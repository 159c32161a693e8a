"""`demo-t2v compare`: generate the same prompts with several settings, and score the videos."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from demo_t2v.cli.compare_results import make_scorer, write_results
from demo_t2v.cli.flag_names import normalize_flag
from demo_t2v.cli.options import ConfigFile, Overwrite, TimeColumnsOption, add_config_options
from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.reporting import show_progress
from demo_t2v.cli.scoring import (
    METRIC_OPTIONS,
    RealFolder,
    Resolution,
    pop_metric_options,
)
from demo_t2v.cli.videos import (
    PromptArguments,
    PromptOption,
    build_inference_config,
    build_jobs,
    list_typed_keys,
    read_prompt_file,
)
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import get_inference_options
from demo_t2v.config.metavars import PathMetavar
from demo_t2v.core.errors import CommandStopped, ConfigError, UserError, WeightsChangedError
from demo_t2v.core.file_names import get_public_name, slugify
from demo_t2v.core.folder_lock import lock_folder
from demo_t2v.core.launch import get_world_size
from demo_t2v.core.limits import MAX_COMPARED_COLUMNS
from demo_t2v.core.messages import escape_control_characters, truncate_text
from demo_t2v.core.path_checks import check_folder_writable, check_path_valid, make_folder
from demo_t2v.inference.axes import UNSET, Axis, RunValue, parse_axis
from demo_t2v.inference.comparison import Comparison, resolve_columns
from demo_t2v.inference.run_labels import RunArgument, parse_run
from demo_t2v.inference.storage import is_local_folder
from demo_t2v.inference.sweep import Sweep

_EXAMPLES: Final = """Examples:

demo-t2v compare --prompts prompts/examples.csv --run runs/backward

demo-t2v compare "a dog walks" --run baseline=runs/a --run ours=runs/b

demo-t2v compare "a dog runs in the park" --vary guidance_scale=1,2,4

demo-t2v compare "a dog walks" --run runs/backward --vary lora_strength=0.5,1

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
            help="An option of `generate` and its values. Quote values that contain commas as in "
            f"CSV. `{UNSET}` leaves the option unset. Repeat it or add --run to compare all "
            f"combinations, up to {MAX_COMPARED_COLUMNS}.",
        ),
    ] = None,
    run: Annotated[
        list[str] | None,
        typer.Option(
            metavar=PathMetavar("[LABEL=]FOLDER"),
            help="Compare a training run's base model, up to four checkpoints and final weights. "
            "Repeat it to compare the latest weights of several runs. Runs with the same label are "
            "training seeds of one method, and are averaged.",
        ),
    ] = None,
    prompt: PromptOption = None,
    out: Annotated[
        str | None,
        typer.Option(
            metavar=PathMetavar("FOLDER"),
            show_default="outputs/compare-NAME-PROMPTS",
            help="Folder for the videos, scores and report.",
        ),
    ] = None,
    config: ConfigFile = None,
    overwrite: Overwrite = False,
    real: RealFolder = None,
    time_columns: TimeColumnsOption = None,
    resolution: Resolution = None,
    **options: Any,
) -> None:
    """Compare training runs, checkpoints or settings side by side, with scores.

    All columns get the same prompts and seeds, and the first column is the baseline. Existing
    videos are reused.
    """
    if get_world_size() > 1:
        raise UserError("`compare` runs in one process. To use several GPUs, pass --engine ray.")
    if time_columns and not (real or run):
        raise ConfigError(
            "--time-columns selects the reference clips. Pass their folder with --real, or remove "
            "--time-columns."
        )
    networks = pop_metric_options(options)
    axes, experts = [_parse_axis(text) for text in vary or []], []
    varies_lora = any(axis.key == "lora" for axis in axes)  # this replaces a config file's LoRA
    if varies_lora or len(run or []) > 1:
        experts = _pop_varied_experts(None if varies_lora else config, words or [], options)
    settings = build_inference_config(config, words or [], prompt, options | {"out": out})
    with ExitStack() as stack:
        with progress_bar("preparing", None):
            runs = [parse_run(text) for text in run or []]
            compared, training = _read_runs(runs, has_real=real is not None)
            typed = list_typed_keys(words or [], options)
            sweep = Sweep.create(settings, axes, compared, typed, experts)
            folder = _choose_folder(settings, sweep)
            _check_folder(folder, runs, real)
            read = cache(read_prompt_file)  # stdin can be read only once
            source = settings.infer_dataset
            prompts = len(read(source.csv_path, source.repeat_times)) if source.csv_path else 1
            sweep.check_video_count(prompts * source.repeat_times)
            columns = resolve_columns(sweep, partial(build_jobs, read=read))
            stack.enter_context(_use_folder(folder, [column.name for column in columns.columns]))
            comparison = Comparison.plan(columns, folder, overwrite)
            baseline = runs[0].path if runs else None
            scorer = make_scorer(
                comparison.workloads, networks, real, time_columns, resolution, baseline
            )
            comparison.check_models()
        with comparison.replace_videos():
            _generate_columns(comparison)
        write_results(comparison, folder, scorer, training)
        comparison.finish()


def _parse_axis(text: str) -> Axis:
    name, equals, rest = text.partition("=")
    return parse_axis(f"{normalize_flag(name.strip().lstrip('-'))}{equals}{rest}")


def _pop_varied_experts(
    config: Path | None, words: list[str], options: dict[str, Any]
) -> list[str]:
    """Remove and return each --lora-expert beyond those for the LoRAs that all columns have."""
    if not (experts := options.get("lora_expert")):
        return []
    count = len(build_inference_config(config, words, None, {"lora": options["lora"]}).loras)
    options["lora_expert"] = experts[:count]
    return [*experts[count:]]


def _read_runs(
    runs: Sequence[RunArgument], has_real: bool
) -> tuple[RunArgument | list[RunValue] | None, list[str]]:
    """Return the runs for `Sweep.create` and, if there are several, the notes on their training."""
    if len(runs) < 2:
        return next(iter(runs), None), []
    from demo_t2v.evaluation.compared_runs import ComparedRuns  # imports torch

    compared = ComparedRuns.read(runs)
    return compared.list_values(), compared.describe(has_real)


def _choose_folder(settings: InferenceConfig, sweep: Sweep) -> Path:
    if "out" not in settings.model_fields_set:
        file = settings.infer_dataset.csv_path
        prompts = settings.prompt or (file.stem if file else "")
        return Path(settings.out, slugify(f"compare {sweep.name} {prompts}", 60))
    if not is_local_folder(settings.out):
        raise ConfigError(
            f"A comparison needs a local output folder, but got {get_public_name(settings.out)}."
        )
    return Path(settings.out)


def _check_folder(folder: Path, runs: Sequence[RunArgument], real: Path | None) -> None:
    """Raise ConfigError if the videos would end up in the run's models or among the real videos."""
    if any(folder.resolve() == run.path.resolve() for run in runs):
        raise ConfigError(f"--out {folder} is the run itself. Pass --out {folder / 'comparison'}.")
    if real and folder.resolve().is_relative_to(real.resolve()):
        raise ConfigError(
            f"The videos in {folder} would count as real videos. Pass an --out outside of {real}."
        )


@contextmanager
def _use_folder(folder: Path, columns: Sequence[str]) -> Iterator[None]:
    """Lock the comparison's folder. At the end, remove the new folders that have stayed empty."""
    check_path_valid(folder)  # before `exists`, which raises for a long name
    new_columns = [folder / name for name in columns if not (folder / name).exists()]
    new_parents = [path for path in (folder, *folder.parents) if not path.exists()]
    refusal = f"Another command is using {folder}. Wait for it to finish, or pass another --out."
    with ExitStack() as stack:
        stack.callback(_remove_empty_folders, new_parents)
        make_folder(folder)
        check_folder_writable(folder)
        stack.enter_context(lock_folder(folder, refusal))
        stack.callback(_remove_empty_folders, new_columns)
        yield


def _remove_empty_folders(folders: Sequence[Path]) -> None:
    for folder in folders:
        with suppress(OSError):
            folder.rmdir()


def _generate_columns(comparison: Comparison) -> None:
    """Generate all columns, even if videos fail in some. Raises CommandStopped in that case."""
    problems = []
    for column, work in zip(comparison.columns, comparison.workloads, strict=True):
        label, began = escape_control_characters(column.label), time.monotonic()
        if work.missing:
            with show_progress(work, label=truncate_text(label, _MAX_BAR_LABEL)) as display:
                try:
                    work.run(display)
                except WeightsChangedError:
                    raise WeightsChangedError.of(label) from None
        summary = work.summarize()
        counts = []
        if work.missing:
            counts.append(f"{len(summary.videos)} generated in {time.monotonic() - began:.0f} s")
        if summary.skipped:
            counts.append(f"{summary.skipped} reused")
        typer.echo(f"{label}: {', '.join(counts)} ({work.folder.path.as_posix()})", err=True)
        if summary.problem:
            problems.append(f"{column.label}: {summary.problem}")
    if problems:
        raise CommandStopped(f"{problems[0]} The other videos are kept for the next command.")
