"""Run a training recipe and show its progress."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, TextIO

import typer

from demo_t2v.cli.progress import progress_bar
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.core.run_folder import RunFolder
from demo_t2v.core.shell import join_command

if TYPE_CHECKING:
    from demo_t2v.training.config import AnyTrainConfig
    from demo_t2v.training.recipe.config import Recipe

_BAR_LENGTH: Final = 10_000


def train_from_scratch(
    clips: Path,
    name: str | None,
    minutes: float | None,
    overrides: Sequence[str],
    report: TextIO | None = None,
) -> None:
    """Train a complete model on a folder of clips, then print a command that uses the model."""
    start = time.monotonic()
    with progress_bar("starting", None):
        from demo_t2v.training.lora_config import RUNS, choose_run_name
        from demo_t2v.training.playback import list_fps_options
        from demo_t2v.training.recipe.from_scratch import prepare_from_scratch

        silence_library_logs()
    out = RUNS / choose_run_name(clips, name)
    with progress_bar("preparing the clips", None):
        recipe = prepare_from_scratch(clips, out, minutes, overrides)
    last = recipe.load_stage(recipe.config.stages[-1])
    final = RunFolder(out).final
    has_stages = all(recipe.load_stage(stage).log_dir.exists() for stage in recipe.config.stages)
    is_unchanged = {*recipe.overrides} <= {*recipe.config.overrides}
    if final.exists() and not has_stages and is_unchanged:  # the user has freed their disk space
        typer.echo(f"{out} is already finished. To train again, choose another --name.", err=True)
    else:
        if not final.exists():
            _show_training_clips(last, out)
        train_recipe(recipe, minutes, spent=time.monotonic() - start, report=report)
    prompts = getattr(last, "preview_prompts", ())
    prompt = prompts[0] if prompts else "PROMPT"
    command = ["demo-t2v", "generate", prompt, "--model", final.as_posix()]
    command += list_fps_options(last)
    typer.echo(f"To generate a video, run: {join_command(command)}", err=True)


def _show_training_clips(config: AnyTrainConfig, out: Path) -> None:
    """Write the contact sheet of a run, and say where it and the previews are."""
    from demo_t2v.training.config import DenoiserTrainConfig
    from demo_t2v.visualization.training_clips import write_clip_sheet

    assert isinstance(config, DenoiserTrainConfig)
    write_clip_sheet(config, sheet := out.with_suffix(".jpg"))
    message = f"{sheet} shows the clips as the model sees them."
    if config.preview_prompts:
        message += f" Previews will be in {RunFolder(config.log_dir).samples}."
    typer.echo(message, err=True)


def train_recipe(
    recipe: Recipe,
    minutes: float | None = None,
    processes: int = 1,
    spent: float = 0.0,
    report: TextIO | None = None,
) -> None:
    """Run a training recipe and show a single progress bar for all of its stages.

    If the output is not a terminal, progress is printed as log lines instead. If `report` is given,
    each log record is written to that stream as JSON. See `run_recipe` for `minutes`, `processes`
    and `spent`.
    """
    with progress_bar("starting", None):
        from demo_t2v.cli.memory_advice import explain_out_of_memory, suggest_memory_settings
        from demo_t2v.training.disk_space import name_backups_if_disk_is_full
        from demo_t2v.training.distributed.deepspeed_config import apply_deepspeed_config
        from demo_t2v.training.recipe.runner import run_recipe

        silence_library_logs()
    start, count = time.monotonic(), len(recipe.config.stages)
    stage = recipe.config.stages[0]
    remembered = [
        f"{item.name}.{override}"
        for item in recipe.config.stages
        for override in recipe.load_request(item).remembered.values()
    ]
    if remembered:
        typer.echo(f"Using the overrides of earlier commands: {join_command(remembered)}", err=True)

    def get_advice() -> str:
        config = apply_deepspeed_config(recipe.load_stage(stage), world=1)
        return suggest_memory_settings(config, f"{stage.name}.")

    folders = [recipe.out, *(recipe.load_stage(item).log_dir for item in recipe.config.stages)]
    with (
        name_backups_if_disk_is_full(folders),
        progress_bar("training", _BAR_LENGTH) as bar,
        explain_out_of_memory(get_advice),
    ):
        for event in run_recipe(recipe, minutes, processes, spent):
            stage, record = event.stage, event.record
            if record is None:
                heading = f"stage {event.number} of {count}, {stage.name} ({stage.description})"
                bar.print_line(f"{heading}: finished" if event.is_finished else heading)
                continue
            loss = record.get("loss", math.nan)  # absent if all steps were skipped
            status = f"step {record['step']} of {event.num_steps}, loss {loss:.4g}"
            elapsed = time.monotonic() - start
            done = round(_BAR_LENGTH * elapsed / (elapsed + event.seconds_left))
            bar.update(done, f"{stage.name}: {status}")
            if report is not None:
                with bar.pause():
                    print(json.dumps({"stage": stage.name, **record}), file=report, flush=True)
            elif bar.bar.disable:
                bar.print_line(
                    f"  {status}, {record['seconds_per_step']:.2f} s/step, "
                    f"{_format_duration(record['seconds_left'])} left in this stage, "
                    f"about {_format_duration(event.seconds_left)} in total"
                )
    typer.echo(f"Finished in {_format_duration(time.monotonic() - start + spent)}.", err=True)


def _format_duration(seconds: float) -> str:
    """Format a duration in seconds, minutes or hours."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 90 * 60 else f"{seconds / 3600:.1f} h"
