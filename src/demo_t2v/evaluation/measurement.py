"""Run a set of metrics over videos, decoding each video only once."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import cache, partial
from itertools import chain
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final, TypeVar

import numpy as np

from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.operating_system import MAX_POOL_SIZE, shield_new_processes
from demo_t2v.core.progress import report_phase
from demo_t2v.data.video import ClipSamplingConfig
from demo_t2v.data.video.reading import has_overlapping_timestamps
from demo_t2v.data.video.sampling import ConsecutiveSampling
from demo_t2v.evaluation.errors import TooFewVideosError
from demo_t2v.evaluation.measured_video import (
    BenchmarkDesign,
    FeatureFile,
    MeasuredVideo,
    MetricOutput,
)
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.real_videos import VideoRange
from demo_t2v.evaluation.results import EvaluationResults, MetricResult, get_package_versions
from demo_t2v.evaluation.upgrades import OVERLAPS_KEY, READER_RELEASE
from demo_t2v.evaluation.videos import VideoClip, VideoSource, check_min_frames

_Task = tuple[VideoSource, Sequence[Metric]]
"""A video and the metrics to compute for it."""
MIN_ITEMS_PER_PROCESS: Final = 16
"""Minimum number of items per worker process, so that each process is worth its startup cost."""

T = TypeVar("T")
R = TypeVar("R")


def compute_metrics(
    metrics: Sequence[Metric],
    videos: Iterable[VideoSource],
    *,
    subject: str,
    real: Sequence[VideoSource] = (),
    real_subject: str = "",
    sampling: ClipSamplingConfig | None = None,
    settings: Mapping[str, Any] | None = None,
    not_computed: Sequence[MetricResult] = (),
    processes: int = 1,
    on_video: Callable[[], object] | None = None,
    design: BenchmarkDesign | None = None,
    measured_real: dict[VideoSource, MeasuredVideo] | None = None,
) -> EvaluationResults:
    """Compute all metrics on `videos`.

    The videos are read one at a time, so `videos` may be generated lazily.

    Args:
        metrics: The metrics to compute.
        videos: The videos to evaluate.
        subject: Name of the evaluated model or folder.
        real: Reference videos for metrics such as FID and FVD.
        real_subject: Name of the reference set.
        sampling: How to trim and resize the videos. If None, they are used unchanged.
        settings: Settings to record in the results.
        not_computed: Unavailable metrics to list in the results.
        processes: Number of worker processes. Values above 1 require videos on disk and metrics
            that do not use a model.
        on_video: Progress callback, called after each video.
        design: Selects the resampling method. By default, the prompts are a random sample.
        measured_real: The real videos that earlier calls measured with the same metrics and
            sampling. This call reuses them, or adds its own.

    Returns:
        The summary of each metric and the per-video values.

    Raises:
        EvaluationError: If a video cannot be read or evaluated. Call `check_videos` first to fail
            early.
    """
    compared = [metric for metric in metrics if metric.needs_real]
    real = real if compared else ()
    fixed_size_metric = next((metric.name for metric in metrics if metric.needs_one_size), "")
    features, folder = FeatureFile(), None
    first_label, first_size = "", ""
    rows: list[MeasuredVideo] = []
    reused = [(video, measured_real[video]) for video in real] if measured_real else []
    real_tasks = [] if reused else [(video, compared) for video in real]
    tasks = chain(real_tasks, ((video, metrics) for video in videos))
    measure_video = partial(_measure_video, sampling=sampling)
    measured = (
        map_in_processes(measure_video, list(tasks), processes)
        if processes > 1
        else map(measure_video, tasks)
    )
    versions = get_package_versions()
    is_timed = sampling is not None and not isinstance(sampling, ConsecutiveSampling)
    has_overlaps = cache(has_overlapping_timestamps)  # a video may have many time ranges
    for video, row in chain(reused, measured):
        if is_timed and isinstance(video.source, Path) and has_overlaps(video.source):
            versions[OVERLAPS_KEY] = READER_RELEASE
        first_label, first_size = first_label or video.label, first_size or _format_size(row)
        if fixed_size_metric and _format_size(row) != first_size:
            raise EvaluationError(
                f"{fixed_size_metric} requires videos of the same size, but {video.label} is "
                f"{_format_size(row)} and {first_label} is {first_size}. Pass --frames, --fps and "
                "--resolution to use a common size."
            )
        findings = {
            metric: MetricOutput(features.store(output.value))
            if isinstance(output.value, np.ndarray)
            else output
            for metric, output in row.findings.items()
        }
        rows.append(replace(row, findings=findings, design=design or row.design))
        folder = video.folder
        if on_video:
            on_video()
    real_rows, rows = rows[: len(real)], rows[len(real) :]
    if measured_real is not None:
        measured_real.update(zip(real, real_rows, strict=True))
    return EvaluationResults(
        subject,
        real_subject,
        dict(settings or {}),
        [*(_aggregate_metric(metric, rows, real_rows) for metric in metrics), *not_computed],
        [row.as_json() for row in rows],
        versions,
        folder=os.path.abspath(folder) if folder else "",  # noqa: PTH100 (keeps links)
        real_sha256=hash_videos(real) if real else "",
    )


def check_videos(
    metrics: Sequence[Metric],
    videos: Iterable[VideoSource],
    sampling: ClipSamplingConfig | None = None,
    on_video: Callable[[], object] | None = None,
) -> dict[str, float]:
    """Decode every video and raise an EvaluationError that names all corrupt or short ones.

    Decoding is much faster than evaluation, so this check finds unusable files early. Returns the
    frame rate at which each video is read, by its label.
    """
    rates = {}
    problems: dict[str, str] = {}
    has_bad_range = False
    for video in videos:
        try:
            clip = _read_clip(video, metrics, sampling)
        except EvaluationError as error:
            problems[video.label] = str(error)
            has_bad_range |= isinstance(video, VideoRange)
        else:
            rates[video.label] = clip.fps
        if on_video:
            on_video()
    if not problems:
        return rates
    first, *others = problems
    message = problems[first]
    if others:
        remedy = "Replace them or move them out of the folder"
        if has_bad_range:
            remedy = "Fix their rows in the table or remove those rows"
        message = (
            f"{message.rstrip('.')}. In all, {len(problems):,} videos are unreadable or too short. "
            f"{remedy}: {', '.join(problems)}"
        )
    raise EvaluationError(message)


def _measure_video(
    task: _Task, sampling: ClipSamplingConfig | None
) -> tuple[VideoSource, MeasuredVideo]:
    """Run the metrics on one video and return the video with its results."""
    video, metrics = task
    clip = _read_clip(video, metrics, sampling)
    findings = {}
    for metric in metrics:
        output = metric.function(clip)
        if isinstance(output, Mapping):
            (_, value), *further = output.items()
            findings[metric.name] = MetricOutput(value, dict(further))
        elif isinstance(output, np.ndarray):
            if not np.isfinite(output).all():
                raise EvaluationError(
                    f"The features of {clip.name} contain NaN or infinite values."
                )
            findings[metric.name] = MetricOutput(output)
        elif output is not None:
            findings[metric.name] = MetricOutput(float(output))
    return video, replace(video.build_metadata(clip), findings=findings)


def _read_clip(
    video: VideoSource, metrics: Sequence[Metric], sampling: ClipSamplingConfig | None
) -> VideoClip:
    """Read the clip to evaluate. Raises EvaluationError if it is too short for a metric."""
    clip = video.read(sampling)
    check_min_frames(clip, max((metric.min_frames for metric in metrics), default=1))
    return clip


def _format_size(row: MeasuredVideo) -> str:
    return f"{row.frames} frames of {row.width}x{row.height}"


def _aggregate_metric(
    metric: Metric, videos: Sequence[MeasuredVideo], real: Sequence[MeasuredVideo]
) -> MetricResult:
    """Aggregate a metric over all videos, or record why the metric cannot be computed."""
    estimate, problem, option = None, "", ""
    try:
        with report_phase(f"computing {metric.name}"):
            estimate = metric.summary(metric.name, videos, real).clip_interval(*metric.bounds)
        estimate = replace(estimate, notes=[*estimate.notes, *metric.notes])
    except TooFewVideosError as error:
        problem, option = str(error), error.missing_option
    return MetricResult(metric.name, estimate, metric.depends_on, problem, metric.better, option)


def hash_videos(videos: Sequence[VideoSource]) -> str:
    """Return a hash of the videos' contents, which does not depend on their order."""
    hashes = sorted(video.sha256 for video in videos)
    return hashlib.sha256("".join(hashes).encode()).hexdigest()


def map_in_processes(function: Callable[[T], R], items: Sequence[T], processes: int) -> Iterator[R]:
    """Apply `function` to the items in parallel and yield the results in order."""
    processes = min(processes, len(items) // MIN_ITEMS_PER_PROCESS, MAX_POOL_SIZE)
    if processes < 2:
        yield from map(function, items)
        return
    # Workers run faster if each is limited to a single BLAS thread.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    pool = ProcessPoolExecutor(processes, get_context("spawn"))
    try:
        with shield_new_processes():  # Ctrl-C reaches only the parent, which stops the workers
            results = pool.map(function, items)
        yield from results
    finally:
        pool.shutdown(cancel_futures=True)
