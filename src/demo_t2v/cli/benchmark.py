"""The `demo-t2v evaluate BENCHMARK` command, which runs a benchmark."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer.core import TyperGroup

from demo_t2v.cli.options import (
    Overwrite,
    TimeColumnsOption,
    add_config_options,
    collect_explicit_options,
    drop_none,
)
from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.reporting import run_workload
from demo_t2v.cli.tables import print_tables
from demo_t2v.config.inference import get_inference_options, get_schema_options
from demo_t2v.config.metavars import OverridesMetavar, PathMetavar
from demo_t2v.core.errors import CommandStopped, EvaluationError
from demo_t2v.evaluation.benchmark_config import (
    FIXED,
    OVERRIDABLE,
    BenchmarkConfig,
    find_benchmark_config,
    list_builtin_benchmarks,
    load_benchmark_config,
    split_overrides,
)
from demo_t2v.evaluation.errors import UnreadableVideoError
from demo_t2v.inference.synthetic.default_model import FALLBACK_MODEL
from demo_t2v.loaders.built_in import DEFAULT_MODEL

_COMMAND: Final = "protocol"
_OPTIONS: Final = get_schema_options(BenchmarkConfig)


class BenchmarkGroup(TyperGroup):
    """A command group that treats unknown command names as benchmark configs."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Dispatch to the named subcommand, or to `protocol` if no subcommand has that name."""
        name = args[0]
        if self.get_command(ctx, name) is None and not name.startswith("-"):
            try:
                find_benchmark_config(name)
            except EvaluationError:
                commands = ", ".join(sorted(self.commands))
                ctx.fail(
                    f"{name} is not a command ({commands}), a file, or a built-in benchmark "
                    f"({', '.join(list_builtin_benchmarks())})."
                )
            args = [_COMMAND, *args]
        return super().resolve_command(ctx, args)


@add_config_options(
    *(key for key in get_inference_options() if key.partition(".")[0] not in FIXED),
    more=_OPTIONS,
    default_model=f"{DEFAULT_MODEL}, or {FALLBACK_MODEL} if the benchmark uses the sprite score",
)
def protocol(
    source: Annotated[
        str, typer.Argument(metavar="BENCHMARK", help="Benchmark name or YAML config file.")
    ],
    overrides: Annotated[
        list[str] | None,
        typer.Argument(
            metavar=OverridesMetavar("[KEY=VALUE]..."),
            help="Benchmark and generation settings, except prompt, out, format and infer_dataset.",
            show_default=False,
        ),
    ] = None,
    *,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("DIR"),
            show_default="outputs/BENCHMARK",
            help="Output folder for videos, features and results.",
        ),
    ] = None,
    overwrite: Overwrite = False,
    time_columns: TimeColumnsOption = None,
    **options: Any,
) -> None:
    """Run a benchmark: generate any missing videos, then compute the metrics.

    `demo-t2v evaluate BENCHMARK` is a shorthand for this command. Interrupted runs resume.
    """
    file = find_benchmark_config(source)
    benchmark_overrides, generation = split_overrides(overrides or [])
    keys, flags = OVERRIDABLE, collect_explicit_options(options, _OPTIONS)
    flags |= drop_none(time_columns=time_columns)
    settings = load_benchmark_config(
        file, benchmark_overrides, {k: v for k, v in flags.items() if k in keys}
    )
    with progress_bar("preparing the benchmark", None):
        from demo_t2v.evaluation.benchmark_run import BenchmarkRun
        from demo_t2v.evaluation.measurement import check_videos
        from demo_t2v.evaluation.results import build_results_table

        run = BenchmarkRun.prepare(
            settings,
            settings.find_changed_settings(file),
            out or Path("outputs") / settings.name,
            generation,
            {k: v for k, v in flags.items() if k not in keys},
            overwrite,
        )
    is_main = run.work.coordinator.is_main
    announced: Collection[str] = ()
    if run.work.missing and is_main:
        with progress_bar("checking videos", len(run.real)) as bar:
            announced = run.run_preflight_checks(bar.advance)
    run_workload(run.work, retries_overflow=run.work.config.dtype == "auto")
    if not is_main:
        return
    if retry := run.plan_float32_retry():
        typer.echo("demo-t2v: Switching to float32 for the videos that overflowed.", err=True)
        run_workload(retry)
    if problem := (retry or run.work).summarize().problem:
        raise CommandStopped(
            f"{problem.rstrip('.')}. No metrics were computed. The finished videos are kept in "
            f"{run.work.folder.path}, and a rerun generates only the missing ones."
        )
    with progress_bar("scoring videos", len(run.work.jobs) + len(run.real)) as bar:
        try:
            results = run.measure(bar.advance)
        except UnreadableVideoError:
            if not run.work.missing:  # the checks were skipped, so more videos may be unreadable
                check_videos((), run.real, run.sampling, bar.advance)
            raise
    try:
        file_written = run.save(results)
    finally:  # print the scores even if the disk is full
        shown = [m for m in results.metrics if m.figure or m.name not in announced]
        print_tables(build_results_table(replace(results, metrics=shown)))
    typer.echo(file_written)
    if settings.name == "evalcrafter":
        typer.echo(f"demo-t2v: Videos for EvalCrafter: {run.export_numbered_videos()}", err=True)
