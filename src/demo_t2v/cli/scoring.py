"""`demo-t2v evaluate videos`, whose metric options and score tables `compare` also uses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from rich.cells import cell_len
from rich.console import Console
from rich.table import Column, Table

from demo_t2v.cli.options import (
    TimeColumnsOption,
    add_config_options,
    collect_explicit_options,
    load_flags,
)
from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.tables import print_tables
from demo_t2v.config import load
from demo_t2v.config.inference import get_schema_options
from demo_t2v.config.metavars import PathMetavar
from demo_t2v.core.devices import resolve_device
from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.limits import MAX_CLIP_FPS, MAX_CLIP_FRAMES, MAX_RESOLUTION
from demo_t2v.core.messages import format_examples
from demo_t2v.core.path_checks import check_writable
from demo_t2v.core.shell import join_command
from demo_t2v.evaluation.benchmark_config import FeatureExtractorConfig
from demo_t2v.evaluation.metrics import MOTION_SIMILARITY

if TYPE_CHECKING:
    from demo_t2v.evaluation.folder_scores import FolderScores
    from demo_t2v.evaluation.report.sections import Section
    from demo_t2v.evaluation.video_selection import VideoSet

METRIC_OPTIONS: Final = get_schema_options(FeatureExtractorConfig)
"""The options that select the metric networks, for `add_config_options(more=...)`."""
_MAX_LABEL_WIDTH: Final = 30
_NUMBER_WIDTH: Final = len("0.0001234 *")
_CELL_PADDING: Final = 3
RealFolder = Annotated[
    Path | None,
    typer.Option(
        metavar=PathMetavar("FOLDER"),
        help="Reference videos for motion similarity, FID, KID and FVD.",
    ),
]
Resolution = Annotated[
    int | None,
    typer.Option(
        min=1, max=MAX_RESOLUTION, help="Score clips of this size in pixels, at --frames and --fps."
    ),
]


@add_config_options("device", more=METRIC_OPTIONS)
def videos(
    context: typer.Context,
    folders: Annotated[
        list[Path],
        typer.Argument(
            metavar="FOLDER...",
            help="Folders of videos, or single videos. The first is the baseline.",
        ),
    ],
    *,
    real: RealFolder = None,
    time_columns: TimeColumnsOption = None,
    prompts: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("FILE"),
            help="Prompts of the videos. Of generated videos, only those of its current rows are "
            "scored. Default: the manifest or captions in FOLDER.",
        ),
    ] = None,
    path_column: Annotated[
        str | None,
        typer.Option(help="Column of --prompts with the video paths. Default: detected."),
    ] = None,
    caption_column: Annotated[
        str | None, typer.Option(help="Column of --prompts with the prompts. Default: detected.")
    ] = None,
    first_number: Annotated[
        int | None,
        typer.Option(min=0, help="Number of the video for the first prompt. Default: detected."),
    ] = None,
    frames: Annotated[
        int | None,
        typer.Option(
            min=1, max=MAX_CLIP_FRAMES, help="Frames per video. Requires --fps and --resolution."
        ),
    ] = None,
    fps: Annotated[
        float | None,
        typer.Option(max=MAX_CLIP_FPS, help="Sampling rate. Requires --frames and --resolution."),
    ] = None,
    resolution: Resolution = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar=PathMetavar("FOLDER|FILE.json"),
            help="Folder for the results, the per-video scores and a report, or a file for the "
            "results of one folder.",
        ),
    ] = None,
    **options: Any,
) -> None:
    """Compute quality and motion metrics for folders of videos, and compare them.

    A folder that mixes models or settings gets one column for each.
    """
    with progress_bar("starting", None):
        from demo_t2v.data.clips.table_clips import ClipTable
        from demo_t2v.data.pairing import PairingOptions
        from demo_t2v.data.video import ClipSamplingConfig
        from demo_t2v.evaluation.folder_scores import FolderScorer, score_sets
        from demo_t2v.evaluation.real_videos import RealVideos
        from demo_t2v.evaluation.results import build_results_table, check_output, replace_results
        from demo_t2v.evaluation.video_selection import LabeledFolder, select_videos

        networks = pop_metric_options(options)
        config = load_flags(options)
        device, _ = resolve_device(config.device, "auto")
    sampling = None
    if frames is not None and fps is not None and resolution is not None:
        sampling = ClipSamplingConfig(frames, fps, resolution)
    elif (frames, fps, resolution) != (None, None, None):
        raise EvaluationError("Pass --frames, --fps and --resolution together, or omit all three.")
    if time_columns and not real:
        raise EvaluationError(
            "--time-columns selects the clips of --real, whereas the scored videos stay whole. "
            "Pass --real, or remove --time-columns."
        )
    _check_folders(folders, prompts)
    file = out if out and (out.suffix.lower() == ".json" or out.is_file()) else None
    if out:
        weights = [value for _, value in networks if isinstance(value, str | Path)]
        check_output(out, [*folders, real, prompts, *weights])
    if file:
        check_writable(file)
    pairing = PairingOptions(path_column, caption_column, first_number)
    labeled = [
        LabeledFolder(get_public_name(folder.as_posix()), folder, None, prompts, pairing)
        for folder in folders
    ]
    with progress_bar("listing the videos", None):
        real_videos = RealVideos(ClipTable(real, time_columns)) if real else None
        sets = select_videos(labeled, real_videos)
    scorer = FolderScorer(networks, device, real_videos, sampling)
    if file is None:
        with progress_bar("scoring videos", None):
            scores = score_sets(sets, out, scorer)
        print_scores(scores)
        return
    if len(sets) > 1:
        raise _make_several_results_error(context, sets, file)
    with progress_bar("scoring videos", None):
        scorer.check_videos(sets)
        results = scorer.score(sets[0])
    try:
        replace_results(results, file)
    finally:  # print the scores even if the disk is full
        print_tables(build_results_table(results))


def _check_folders(folders: Sequence[Path], prompts: Path | None) -> None:
    """Raise EvaluationError if a folder is repeated, or standard input would be read twice."""
    resolved = [folder.resolve() for folder in folders]
    for index, folder in enumerate(folders):
        if resolved[index] in resolved[:index]:
            raise EvaluationError(f"{folder} was passed more than once. Pass each folder once.")
    if len(folders) > 1 and prompts == Path("-"):
        raise EvaluationError("Several folders need their --prompts in a file. Pass its path.")


def _make_several_results_error(
    context: typer.Context, sets: Sequence[VideoSet], file: Path
) -> EvaluationError:
    """Build an error with the user's command, in which a folder replaces the result file."""
    folder = file.with_suffix("")
    while folder.exists():
        folder = folder.with_name(f"{folder.name}-scores")
    values = {**context.params, "out": folder}
    words = ["demo-t2v", "evaluate", "videos", *map(str, values.pop("folders"))]
    for option in context.command.params:
        if (value := values.get(option.name or "")) is not None:
            words += [option.opts[0], str(value)]
    labels = format_examples([f"[{item.label}]" for item in sets])
    return EvaluationError(
        f"{file} can hold the results of one folder, model and set of settings, but there are "
        f"{len(sets)}: {labels}. To get a column for each, run `{join_command(words)}`."
    )


def pop_metric_options(options: dict[str, Any]) -> FeatureExtractorConfig:
    """Remove the `METRIC_OPTIONS` from a command's options, and return them as a config."""
    flags = collect_explicit_options({k: options.pop(k) for k in METRIC_OPTIONS}, METRIC_OPTIONS)
    networks: FeatureExtractorConfig = load(FeatureExtractorConfig, None, (), flags)
    return networks


def print_scores(scores: FolderScores) -> None:
    """Print the scores of all columns, and the paths of the written files."""
    from demo_t2v.evaluation.results import build_results_table, format_missing_metrics  # numpy

    if len(scores.results) == 1:
        print_tables(build_results_table(scores.results[0]))
    else:
        for section in scores.sections:
            print_tables(*_build_tables(section))
            if section.tests:
                baseline = section.columns[0].subject
                print_tables(f"* differs significantly from {baseline} (p < 0.05).")
            if section.run_counts:
                print_tables("Each value is the mean over a label's training runs.")
            print_tables(*section.caveats, *_list_similarity_notes(scores), *section.untested)
        print_tables(*format_missing_metrics(m for item in scores.results for m in item.metrics))
    for file in scores.files:
        typer.echo(file)


def _list_similarity_notes(scores: FolderScores) -> list[str]:
    """Return the notes of motion similarity, without which its values are easy to misread."""
    estimates = [item.estimates.get(MOTION_SIMILARITY) for item in scores.results]
    notes = dict.fromkeys(note for found in estimates if found for note in found.notes)
    return [f"{MOTION_SIMILARITY}: {'; '.join(notes)}."] if notes else []


def _build_tables(section: Section) -> Iterator[Table]:
    """Yield tables with one row for each of the report's columns, without the intervals."""
    from demo_t2v.evaluation.report.rendering import format_number

    label_width = min(max(cell_len(item.subject) for item in section.columns), _MAX_LABEL_WIDTH)
    widths = {name: max(_NUMBER_WIDTH, *map(len, name.split())) for name in section.metrics}
    for names in _split_to_fit(widths, Console().width - label_width - _CELL_PADDING - 1):
        table = Table(Column(width=label_width))
        for name in names:
            table.add_column(f"{name} {section.metrics[name]}".strip(), width=widths[name])
        for item in section.columns:
            values = {name: format_number(found.value) for name, found in item.estimates.items()}
            cells = []
            for name in names:
                value = values.get(name, "-")
                cells.append(f"{value} *" if section.is_significant(name, item) else value)
            if item.videos or values.keys() & names:  # the references have only one metric
                table.add_row(item.subject, *cells)
        yield table


def _split_to_fit(widths: Mapping[str, int], available: int) -> list[list[str]]:
    """Divide the metrics into tables that fit the terminal without breaking a word."""
    tables: list[list[str]] = []
    for name in widths:
        if tables and sum(widths[key] + _CELL_PADDING for key in (*tables[-1], name)) <= available:
            tables[-1].append(name)
        else:
            tables.append([name])
    return tables
