"""The commands `demo-t2v evaluate ...`: scores of a model."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from demo_t2v.cli.disentanglement import disentanglement
from demo_t2v.cli.options import given_options, takes_options
from demo_t2v.cli.protocol import ProtocolGroup, protocol
from demo_t2v.cli.report import report
from demo_t2v.cli.sensitivity import sensitivity
from demo_t2v.cli.terminal import print_tables, progress
from demo_t2v.cli.vbench import vbench
from demo_t2v.config import load
from demo_t2v.config.inference import schema_options
from demo_t2v.core.atomic_io import check_writable
from demo_t2v.evaluation.errors import EvaluationError
from demo_t2v.evaluation.protocol import Networks
from demo_t2v.inference.prompt_files import read_prompts
from demo_t2v.synthetic import World

if TYPE_CHECKING:
    from demo_t2v.evaluation.synthetic.prompts import SpritePrompt
    from demo_t2v.evaluation.synthetic.score import Report

_NETWORKS: Final = schema_options(Networks)
evaluate = typer.Typer(
    cls=ProtocolGroup,
    no_args_is_help=True,
    help="Measure models and videos: by a command, or by the name or file of a protocol.",
)
evaluate.command()(protocol)
evaluate.command()(sensitivity)
evaluate.command()(disentanglement)
evaluate.command()(report)
evaluate.add_typer(vbench, name="vbench")


@evaluate.command()
def sprites(
    model: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|FOLDER|HUB_ID", show_default="sprites", help="The model to score."
        ),
    ] = None,
    world: Annotated[
        World, typer.Option(metavar="sprites|toys", help="The drawn world that the model learned.")
    ] = "sprites",
    out: Annotated[Path | None, typer.Option(metavar="FILE.json", help="Report to write.")] = None,
    base: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|FOLDER",
            show_default="sprites-base",
            help="Model to compare with; '' for none.",
        ),
    ] = None,
    trained: Annotated[int, typer.Option(min=0, help="Prompts of trained pairs.")] = 216,
    held_out: Annotated[int, typer.Option(min=0, help="Prompts of held-out pairs.")] = 108,
    videos: Annotated[
        Path | None,
        typer.Option(metavar="FOLDER", help="Score these videos, made by any program."),
    ] = None,
    write_prompts: Annotated[
        Path | None,
        typer.Option(metavar="FILE.csv", help="Write ids and prompts for --videos, and end."),
    ] = None,
    processes: Annotated[
        int | None,
        typer.Option(min=1, show_default="one for each CPU", help="Processes for --videos."),
    ] = None,
) -> None:
    """Count the videos that show the requested thing and motion."""
    from demo_t2v.evaluation.synthetic.benchmark import prompts_of
    from demo_t2v.evaluation.synthetic.prompts import write_prompts as write
    from demo_t2v.evaluation.synthetic.score import save_report, tables

    for file in (out, write_prompts):
        if file is not None:
            check_writable(file)
    prompts = prompts_of(world, trained, held_out)
    if write_prompts is not None:
        if write_prompts.exists():
            raise EvaluationError(f"{write_prompts}: already exists; name a new file")
        write(prompts, write_prompts)
        typer.echo(write_prompts)
        return
    if videos is not None:
        if model is not None or base is not None:
            raise EvaluationError("--videos scores no model: remove --model and --base")
        report = _score_folder(videos, prompts, processes or os.cpu_count() or 1)
    else:
        report = _score_model(model or "sprites", world, base, trained, held_out)
    if out is not None:
        save_report(report, out)
    print_tables(*tables(report))


def _score_folder(folder: Path, prompts: Sequence[SpritePrompt], processes: int) -> Report:
    from demo_t2v.evaluation.synthetic.scoring import score_folder

    with progress("videos", len(prompts)) as bar:
        report = score_folder(folder, prompts, processes=processes, on_video=bar.advance)
    missing = report.subjects[0].missing
    if missing:
        typer.echo(
            f"demo-t2v: {folder}: {len(missing)} of {len(prompts)} videos are missing, "
            f"the first is {missing[0]}",
            err=True,
        )
    return report


def _score_model(model: str, world: World, base: str | None, trained: int, held_out: int) -> Report:
    from demo_t2v.evaluation.synthetic.benchmark import evaluate as run

    if base is None and world == "sprites":
        base = "sprites-base"
    with progress("videos", (trained + held_out) * (3 if base else 2)) as bar:
        return run(
            model,
            world=world,
            base=base or None,
            num_trained=trained,
            num_held_out=held_out,
            on_video=bar.advance,
        )


@evaluate.command()
@takes_options(more=_NETWORKS)
def videos(
    folder: Annotated[
        Path, typer.Argument(metavar="FOLDER", help="Videos of any program, or one.")
    ],
    *,
    real: Annotated[
        Path | None, typer.Option(metavar="FOLDER", help="Real videos to compare with.")
    ] = None,
    prompts: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Prompts by id, the file's name (default: manifest)."),
    ] = None,
    frames: Annotated[int | None, typer.Option(min=1, help="Frames of each video.")] = None,
    fps: Annotated[float | None, typer.Option(help="Frames a second of these.")] = None,
    resolution: Annotated[int | None, typer.Option(min=1, help="Their side in pixels.")] = None,
    out: Annotated[Path | None, typer.Option(metavar="FILE.json", help="Results to write.")] = None,
    **options: Any,
) -> None:
    """Measure a folder of videos."""
    from demo_t2v.data.video import Sampling
    from demo_t2v.evaluation.all_metrics import make_metrics
    from demo_t2v.evaluation.measurement import check_videos, measure
    from demo_t2v.evaluation.results import name_folder, results_table, save_results
    from demo_t2v.evaluation.videos import list_videos, one_model

    if out is not None:
        check_writable(out)
    sampling = None
    if frames is not None and fps is not None and resolution is not None:
        sampling = Sampling(frames, fps, resolution)
    elif (frames, fps, resolution) != (None, None, None):
        raise EvaluationError("frames, fps and resolution: give all three or none")
    texts = {row[0]: row[1] for row in read_prompts(prompts)} if prompts else None
    files = list_videos(folder, texts)
    real_files = list_videos(real) if real else []
    settings: dict[str, Any] = {"frames": frames, "fps": fps, "resolution": resolution}
    if fingerprint := one_model(files):
        settings["fingerprint"] = fingerprint
    networks: Networks = load(Networks, None, (), given_options(options, _NETWORKS))
    metrics, not_computed = make_metrics(networks, with_real=bool(real_files))
    compared = [metric for metric in metrics if metric.needs_real]
    with progress("files", len(files) + len(real_files)) as bar:
        # Their length matters only to a metric that compares.
        check_videos(compared, real_files, sampling if compared else None, bar.advance)
        check_videos(metrics, files, sampling, bar.advance)
    with progress("videos", len(files) + len(real_files)) as bar:
        results = measure(
            metrics,
            files,
            subject=name_folder(folder),
            real=real_files,
            real_subject=name_folder(real) if real else "",
            sampling=sampling,
            settings=settings,
            not_computed=not_computed,
            on_video=bar.advance,
        )
    if out is not None:
        save_results(results, out)
    print_tables(results_table(results))
