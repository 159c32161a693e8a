"""The command `demo-t2v train`: one stage of a training."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from demo_t2v.cli.terminal import only_reports_on_stdout, progress
from demo_t2v.config import ConfigError, load
from demo_t2v.core.launch import rank, world_size
from demo_t2v.core.messages import silence_library_logs

if TYPE_CHECKING:
    from demo_t2v.training.config import DenoiserTrainConfig

SETTINGS: Final = {"context_settings": {"token_normalize_func": str}}  # it takes keys as they are


def train(
    overrides: Annotated[
        list[str] | None, typer.Argument(metavar="[KEY=VALUE]...", show_default=False)
    ] = None,
    config: Annotated[
        Path | None, typer.Option("--config", "--cfg", metavar="FILE", help="One stage, as YAML.")
    ] = None,
    clips: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="Instead of --config: train an adapter on these videos and their captions.",
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(
            help="Name of the adapter, whose configuration is runs/NAME.yaml (default: FOLDER's)."
        ),
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|FOLDER|HUB_ID", help="Model that is adapted (default: sprites)."
        ),
    ] = None,
    resume: Annotated[
        str,
        typer.Option(metavar="auto|PATH|none", help="Checkpoint to resume. Default: the last."),
    ] = "auto",
    as_json: Annotated[bool, typer.Option("--json", help="A JSON object a log line.")] = False,
) -> None:
    """Train an adapter of a model, or one stage of a model.

    The same command continues from the last checkpoint of an earlier run.
    """
    with only_reports_on_stdout() as report, ExitStack() as stack:
        # Schemas take time to build: other commands do without those of training.
        from demo_t2v.training.config import (
            AnyTrainConfig,
            DenoiserTrainConfig,
            find_models,
            fit_device,
        )
        from demo_t2v.training.config.denoiser import generate_command
        from demo_t2v.training.requirements import check_requirements
        from demo_t2v.training.run_lock import lock_run

        if clips is not None and config is None:
            from demo_t2v.training.adapter import adapter_config

            config = adapter_config(clips, name, model, overrides or [])
        elif config is None or (clips, name, model) != (None, None, None):
            raise ConfigError("give either --config FILE, or --clips FOLDER")
        moved = {"train_dataset.folder": clips} if clips else None
        given = load(AnyTrainConfig, config, overrides or [], moved)
        check_requirements(given)
        settings = find_models(given)
        stack.enter_context(lock_run(settings.log_dir))  # before clips are encoded
        source: Any = resume if resume in ("auto", "none") else Path(resume)
        from demo_t2v.training.logging import RunLogger
        from demo_t2v.training.tasks import make_task
        from demo_t2v.training.trainer import train as run

        silence_library_logs()
        if settings.deepspeed_config is not None:
            from demo_t2v.training.distributed.deepspeed_config import apply_deepspeed_config

            settings = apply_deepspeed_config(settings, world_size())
        settings = fit_device(settings)
        if clips and isinstance(settings, DenoiserTrainConfig) and rank() == 0:
            from demo_t2v.visualization.training_clips import write_clip_sheet

            write_clip_sheet(settings, config.with_suffix(".jpg"))
        if isinstance(settings, DenoiserTrainConfig) and settings.latents is not None:
            from demo_t2v.training.data.feature_cache import prepare

            with progress("clips", None) as bar:
                prepare(settings, lambda _: bar.advance())
        task = make_task(settings)
        with progress("steps", settings.num_steps) as bar, RunLogger(task, settings) as logger:

            def announce(step: int) -> None:
                if 0 < step < settings.num_steps:
                    total = settings.num_steps
                    bar.print_line(f"{settings.log_dir}: resumes after step {step} of {total}")
                if isinstance(settings, DenoiserTrainConfig):
                    bar.print_line(_dropped_prompts(settings))
                logger.begin(step)

            for line in run(task, settings, source, announce, logger.seconds_left):
                if as_json:
                    print(json.dumps(line), file=report, flush=True)
                else:
                    bar.print_line(_as_text(line))
                bar.update(int(line["step"]))
                logger.log(line)  # also makes the sample videos that are due
        if isinstance(given, DenoiserTrainConfig) and not given.stills and rank() == 0:
            typer.echo(f"use it: {shlex.join(generate_command(given))}", err=True)


def _as_text(line: Mapping[str, float]) -> str:
    """A log line, with the remaining time as hours, minutes and seconds."""
    left = timedelta(seconds=line["seconds_left"])
    step, *figures = (f"{name} {line[name]:.5g}" for name in line if name != "seconds_left")
    return "  ".join((step, f"{left} left", *figures))


def _dropped_prompts(settings: DenoiserTrainConfig) -> str:
    """A line about the samples that train guidance."""
    content, motion, both = settings.dropped_prompts()
    return (
        f"samples without a content prompt: {content:.1%}, without a motion prompt: {motion:.1%}, "
        f"without both: {both:.1%}"
    )
