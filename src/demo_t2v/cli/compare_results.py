"""The results of `demo-t2v compare`: the side-by-side video, figure, scores and report."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.scoring import print_scores
from demo_t2v.core.devices import free_memory
from demo_t2v.inference.comparison import Comparison
from demo_t2v.inference.workload import Workload
from demo_t2v.weights.run_snapshots import find_run

if TYPE_CHECKING:
    from demo_t2v.evaluation.benchmark_config import FeatureExtractorConfig
    from demo_t2v.evaluation.folder_scores import FolderScorer

_SIZE_REMEDY: Final = "Add --resolution PIXELS to score all columns at one size and frame rate."


def make_scorer(
    workloads: Sequence[Workload],
    networks: FeatureExtractorConfig,
    real: Path | None,
    time_columns: str | None,
    resolution: int | None,
    run: Path | None,
) -> FolderScorer:
    """Create the scorer, and check it while no time has been spent on generation."""
    from demo_t2v.data.clips.table_clips import ClipTable
    from demo_t2v.data.video import ClipSamplingConfig
    from demo_t2v.evaluation.folder_scores import FolderScorer  # imports torch
    from demo_t2v.evaluation.real_videos import RealVideos
    from demo_t2v.evaluation.run_clips import find_run_references, match_training_folder

    configs = [work.config for work in workloads]
    frames, sampling = min(config.num_frames for config in configs), None
    if resolution is not None:  # the longest clip that every column contains
        fps = min(config.fps for config in configs)
        frames = min(int((config.num_frames - 1) * fps / config.fps) + 1 for config in configs)
        sampling = ClipSamplingConfig(frames, fps, resolution)
    scorer = FolderScorer(networks, configs[0].device, sampling=sampling)
    if real:
        table = ClipTable(real, time_columns)
        if run:
            table, scorer.real_origin = match_training_folder(find_run(run), table)
        scorer.real = RealVideos(table)
    elif run:
        scorer.references = find_run_references(find_run(run), time_columns)
    if any(work.missing for work in workloads):
        scorer.check(frames)
    return scorer


def write_results(
    comparison: Comparison, folder: Path, scorer: FolderScorer, training: Sequence[str] = ()
) -> None:
    """Write the side-by-side video, the figure, the scores and the report.

    If several runs are compared, `training` has the notes on how they were trained.
    """
    from demo_t2v.data.folder import FIGURE_NAME, SIDE_BY_SIDE_NAME
    from demo_t2v.evaluation.folder_scores import LabeledFolder, score_folders
    from demo_t2v.evaluation.report.files import replace_report_file
    from demo_t2v.evaluation.report.seeds import RunColumns
    from demo_t2v.visualization.comparison import (
        ComparedColumn,
        write_comparison_figure,
        write_comparison_video,
    )

    workloads = comparison.workloads
    workloads[0].loaded.clear()  # the metric networks may need the memory
    free_memory()
    jobs = [*workloads[0].list_files()]
    folders = []
    first_runs: dict[str, ComparedColumn] = {}
    for column, work in zip(comparison.columns, workloads, strict=True):
        files = [*work.list_files().values()]
        folders.append(LabeledFolder(column.label, work.folder.path, [f.name for f in files]))
        key = column.group if training else column.name
        first_runs.setdefault(key, ComparedColumn(column.group, files, work.config.fps))
    columns = [*first_runs.values()]
    video, figure = folder / SIDE_BY_SIDE_NAME, folder / FIGURE_NAME
    with progress_bar("tiling the videos", None), replace_report_file(video) as new:
        write_comparison_video(jobs, columns, new)
    with progress_bar("drawing the figure", None), replace_report_file(figure) as new:
        write_comparison_figure(jobs, columns, new)
    runs = RunColumns(comparison.columns, training) if training else None
    with progress_bar("scoring", None):
        scores = score_folders(folders, folder, scorer, _SIZE_REMEDY, runs)
    print_scores(replace(scores, files=[folder / "report.html", video, figure]))
