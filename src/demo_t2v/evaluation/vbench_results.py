"""Convert VBench (arXiv 2311.17982) output to the `demo-t2v evaluate` result format."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path, PurePosixPath
from typing import Any, Final

import numpy as np

from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.messages import quote_value
from demo_t2v.evaluation.results import (
    EvaluationResults,
    MetricResult,
    read_json,
)
from demo_t2v.evaluation.statistics import Estimate, Proportion, estimate_mean
from demo_t2v.evaluation.vbench import (
    DIMENSIONS,
    EXPORT,
    FLICKERING,
    VIDEOS,
    VBenchExport,
    check_dimension,
    parse_video_name,
    validate_json,
)
from demo_t2v.inference.records import ENCODING

NOTES: Final = {
    "color": "videos in which the object is not detected are excluded",
    "dynamic_degree": "fraction of videos with significant motion",
    FLICKERING: "static videos score 1",
    "imaging_quality": "per-video values are divided by 100, as in VBench's mean",
}
"""Caveats for interpreting each dimension."""


@dataclass(frozen=True)
class _VideoResult:
    video_path: str
    video_results: float


@dataclass(frozen=True)
class DimensionScore:
    """A dimension's overall score and its per-video scores."""

    value: float
    videos: Mapping[str, float]
    """Scores keyed by folder and file name.

    File names alone would be ambiguous: VBench's static filter renumbers the videos, so the same
    name can refer to different videos in different folders.
    """


def read_scores(files: Iterable[Path]) -> dict[str, DimensionScore]:
    """Read `*_eval_results.json` files of the form `{dimension: [value, [video, ...]]}`.

    Raises EvaluationError if a file has the wrong format, or if a dimension is unknown, appears in
    two files, has no videos, or lists a video twice.
    """
    scores: dict[str, DimensionScore] = {}
    sources: dict[str, Path] = {}
    for file in files:
        tree = read_json(file)
        if not isinstance(tree, dict) or not tree:
            raise EvaluationError(f"{file} is not a VBench *_eval_results.json file.")
        for dimension, content in tree.items():
            check_dimension(dimension, file)
            if (other := sources.setdefault(dimension, file)) is not file:
                raise EvaluationError(
                    f"{file} and {other} both contain scores for {dimension}. Pass only one of the "
                    "two files."
                )
            problem = f"{file}: {dimension} does not have VBench's [value, [videos]] format."
            value, entries = validate_json(tuple[float, list[_VideoResult]], content, problem)
            if not entries:
                raise EvaluationError(f"{file} lists no videos for the dimension {dimension}.")
            scale = 0.01 if dimension == "imaging_quality" else 1
            videos: dict[str, float] = {}
            for entry in entries:
                name = "/".join(PurePosixPath(entry.video_path).parts[-2:])
                if name in videos:
                    raise EvaluationError(
                        f"{file} contains duplicate {dimension} scores for the video "
                        f"{quote_value(name)}."
                    )
                videos[name] = entry.video_results * scale
            scores[dimension] = DimensionScore(value, videos)
    return scores


def import_scores(
    files: Sequence[Path], export: VBenchExport | None = None, vbench_version: str | None = None
) -> EvaluationResults:
    """Convert VBench result files to `EvaluationResults`, with one row for each video in `export`.

    VBench's static filter renumbers the videos that it keeps, so the scores of those videos cannot
    be matched to `export` and are omitted from the rows.

    `vbench_version` is passed separately because the result files do not record the VBench version.
    Raises EvaluationError if `read_scores` rejects a file or if a video is not part of `export`.
    """
    scores = read_scores(files)
    rows = _build_video_rows(scores, export)
    metrics = {}
    for dimension, score in scores.items():
        metric = metrics[dimension] = _build_metric_result(dimension, score, export, vbench_version)
        for video, value in score.videos.items():
            if video in rows and math.isfinite(value):
                rows[video][metric.name] = value
            elif video not in rows and video.startswith(f"{VIDEOS}/"):
                raise EvaluationError(
                    f"The scored video {video} is not listed in {EXPORT}. Make sure that the "
                    "VBench results and the export belong to the same set of videos."
                )
    versions = {"demo-t2v": version("demo-t2v")}
    if vbench_version:
        versions["vbench"] = vbench_version
    in_order = [metrics[dimension] for dimension in DIMENSIONS if dimension in metrics]
    measured = in_order, [*rows.values()], versions
    if export is None:
        return EvaluationResults(get_public_name(files[0].as_posix()), "", {}, *measured)
    provenance = {"model": export.model, "fingerprint": export.model_hash}
    settings = {**provenance, "generation": export.settings}
    if export.family:
        settings["family"] = export.family
    if ENCODING in export.settings:
        settings[ENCODING] = export.settings[ENCODING]
    return EvaluationResults(
        get_public_name(export.folder), "", settings, *measured, folder=export.folder
    )


def _build_video_rows(
    scores: Mapping[str, DimensionScore], export: VBenchExport | None
) -> dict[str, dict[str, Any]]:
    """Build a metadata row for each video, keyed by folder and file name and ordered by prompt."""
    if export:
        export_only = ("file", "index")
        return {
            f"{VIDEOS}/{video['file']}": {
                key: video[key] for key in video if key not in export_only
            }
            for video in export.videos
        }
    names = {name for score in scores.values() for name in score.videos}
    order = sorted(names, key=lambda name: (name.partition("/")[0], parse_video_name(name)))
    return {name: {"name": name, "prompt": parse_video_name(name)[0]} for name in order}


def _build_metric_result(
    dimension: str, score: DimensionScore, export: VBenchExport | None, vbench_version: str | None
) -> MetricResult:
    name = f"VBench {dimension.replace('_', ' ')}"
    prompt_source = "not stated"
    if export:
        prompt_source = "VBench's" if export.coverage else "custom"
    depends_on = {
        "package": "vbench",
        "version": vbench_version or "not stated",
        "dimension": dimension,
        "prompts": prompt_source,
    }
    if not math.isfinite(score.value):
        return MetricResult(name, None, depends_on, "VBench returned a non-finite value.")
    values = np.array([*score.videos.values()])
    prompts = [parse_video_name(video)[0] for video in score.videos]
    notes = [NOTES[dimension]] if dimension in NOTES else []
    interval = None
    if not math.isclose(mean := float(values.mean()), score.value, rel_tol=0, abs_tol=1e-6):
        notes.append(
            "no confidence interval because VBench's value differs from the per-video mean of "
            f"{mean:.4g}"
        )
    elif dimension in ("dynamic_degree", "human_action"):  # binary per-video values
        interval = Proportion.from_flags([bool(value) for value in values], prompts).interval
    else:
        estimate = estimate_mean(values, prompts)
        if values.min() >= 0 and values.max() <= 1:  # the range of most dimensions
            estimate = estimate.clip_interval(0.0, 1.0)
        interval, notes = estimate.interval, [*notes, *estimate.notes]
    coverage = export.coverage.get(dimension) if export else None
    if coverage and coverage.incomplete:
        notes.append(f"too few videos for {coverage.incomplete} of {coverage.prompts} prompts")
    videos = 0
    if export:
        videos = coverage.videos if coverage else len(export.videos)
    # Missing values are expected for flickering, because the static filter drops videos.
    if len(values) < videos and dimension != FLICKERING:
        notes.append(f"{videos - len(values)} of {videos} videos have no value")
    result = Estimate(score.value, interval, len(values), notes=notes)
    is_neutral = dimension == "dynamic_degree"
    return MetricResult(name, result, depends_on, better="" if is_neutral else "higher")
