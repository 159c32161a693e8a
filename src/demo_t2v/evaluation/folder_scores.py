"""Score folders of videos with one set of metrics, and write their results and report."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.devices import free_memory
from demo_t2v.core.errors import EvaluationError, UserError
from demo_t2v.core.file_names import compute_short_hash, get_public_name, slugify
from demo_t2v.core.messages import format_examples
from demo_t2v.core.path_checks import check_folder_writable, make_folder
from demo_t2v.core.progress import report_phase
from demo_t2v.data.folder import SCORE_TABLE
from demo_t2v.data.video import ClipSamplingConfig
from demo_t2v.evaluation.all_metrics import make_metrics
from demo_t2v.evaluation.benchmark_config import FeatureExtractorConfig
from demo_t2v.evaluation.generation_settings import build_generation_settings
from demo_t2v.evaluation.measured_video import MeasuredVideo
from demo_t2v.evaluation.measurement import check_videos, compute_metrics, hash_videos
from demo_t2v.evaluation.metrics import MOTION_SIMILARITY
from demo_t2v.evaluation.metrics.metric import Metric, is_fvd
from demo_t2v.evaluation.motion_references import SIMILARITY_BOUNDS, MotionReferences
from demo_t2v.evaluation.real_videos import RealVideos
from demo_t2v.evaluation.report.comparable import suggest_common_rate
from demo_t2v.evaluation.report.files import format_score_table, write_report, write_report_file
from demo_t2v.evaluation.report.sections import Section, compare_with_baseline
from demo_t2v.evaluation.report.seeds import Bounds, RunColumns
from demo_t2v.evaluation.results import (
    EvaluationResults,
    MetricResult,
    get_package_versions,
    read_results,
    replace_results,
    sort_rows,
)
from demo_t2v.evaluation.video_selection import LabeledFolder, VideoSet, select_videos
from demo_t2v.evaluation.videos import (
    VideoSource,
    build_encoding_settings,
    find_common_model,
)

__all__ = ["FolderScorer", "FolderScores", "LabeledFolder", "score_folders", "score_sets"]
_NAME_LENGTH: Final = 60
_NO_REFERENCES: Final = MetricResult(
    MOTION_SIMILARITY,
    None,
    {},
    "This metric requires reference clips. Pass their folder with --real.",
    missing_option="--real",
)
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class FolderScores:
    """The results of several folders."""

    results: Sequence[EvaluationResults]
    """The results of each column."""
    sections: Sequence[Section]
    """The content of the report."""
    files: Sequence[Path]
    """The result files, followed by the table of per-video scores and the report."""


@dataclass
class FolderScorer:
    """Scores sets of videos that have the same real videos.

    The metric networks are loaded when they are first needed, and see each real video once.
    """

    networks: FeatureExtractorConfig
    device: str = "auto"
    real: RealVideos | None = None
    sampling: ClipSamplingConfig | None = None
    references: MotionReferences | None = None
    """The references of motion similarity. By default, they are selected from the real videos."""
    real_origin: str = ""
    """A note for the report on where the real videos come from."""
    _real_rates: dict[str, float] | None = field(default=None, init=False)
    _measured_real: dict[VideoSource, MeasuredVideo] = field(default_factory=dict, init=False)

    @cached_property
    def _metrics(self) -> tuple[list[Metric], list[MetricResult]]:
        with report_phase("loading the metrics"):
            return make_metrics(self.networks, self.real is not None, self.device)

    @property
    def bounds(self) -> Bounds:
        """The possible values of each metric."""
        bounds = {metric.name: metric.bounds for metric in self._metrics[0]}
        return bounds | {MOTION_SIMILARITY: SIMILARITY_BOUNDS}

    def check(self, num_frames: int) -> None:
        """Check that videos of this length can be scored, before any time is spent on generation.

        No network stays loaded. Raises UserError if the length, a network or a real video is
        invalid.
        """
        real = self.real.select_clips(self.real.videos) if self.real else []
        metrics = make_metrics(self.networks, self.real is not None, self.device)[0]
        _check_length(metrics, num_frames)
        self._check_real(metrics, real)
        del metrics
        free_memory()

    def check_videos(self, sets: Sequence[VideoSet]) -> None:
        """Decode all videos, and raise EvaluationError if any is unreadable or too short."""
        metrics, sampling = self._metrics[0], self.sampling
        videos = [video for item in sets for video in item.videos]
        real_rates = self._check_real(metrics, sets[0].real)
        with report_phase("checking videos", len(videos)) as advance:
            rates = check_videos(metrics, videos, sampling, lambda: advance(1))
        if sampling:
            has_fvd = any(is_fvd(metric.name) for metric in metrics)
            warn_about_other_rates(rates | real_rates, sampling, has_fvd)

    def _check_real(
        self, metrics: Sequence[Metric], real: Sequence[VideoSource]
    ) -> dict[str, float]:
        """Decode the real videos that will be used, once. Return the rates of those sampled."""
        if real and self._real_rates is None:
            compared = [metric for metric in metrics if metric.needs_real]
            if not compared and (references := self._select_references(real)):
                real = references.clips  # the others are never read
            # The length of the real videos only matters for metrics that need real videos.
            sampling = self.sampling if compared else None
            with report_phase("checking the real videos", len(real)) as advance:
                rates = check_videos(compared, real, sampling, lambda: advance(1))
            self._real_rates = rates if compared else {}
        return self._real_rates or {}

    def score(self, item: VideoSet) -> EvaluationResults:
        """Compute all metrics for a set of videos. Raises EvaluationError on failure."""
        metrics, not_computed = self._metrics
        if references := self._select_references(item.real):
            metrics = [references.make_metric(item.videos, self.sampling), *metrics]
        else:
            not_computed = [_NO_REFERENCES, *not_computed]
        num_real = len(item.real) if any(metric.needs_real for metric in metrics) else 0
        with report_phase(f"scoring {item.label}", len(item.videos) + num_real) as advance:
            results = compute_metrics(
                metrics,
                item.videos,
                subject=item.label,
                real=item.real,
                real_subject=self._real_name,
                sampling=self.sampling,
                settings=self._collect_settings(item),
                not_computed=not_computed,
                on_video=lambda: advance(1),
                measured_real=self._measured_real,
            )
        return sort_rows(results, item.order)

    def read_if_current(self, item: VideoSet, file: Path) -> EvaluationResults | None:
        """Return the results in `file` if scoring the videos again would give the same."""
        metrics, not_computed = self._metrics
        uses_real = any(metric.needs_real for metric in metrics)
        with suppress(UserError, OSError):
            stored = read_results(file)
            found = (
                (stored.subject, stored.real, stored.real_sha256, stored.settings),
                {metric.name: metric.depends_on for metric in stored.metrics},
                {str(r.get("name")): (r.get("prompt"), r.get("sha256")) for r in stored.videos},
            )
            real_hash = hash_videos(item.real) if uses_real else ""
            references = self._select_references(item.real)
            expected = (
                (item.label, self._real_name, real_hash, self._collect_settings(item)),
                {metric.name: metric.depends_on for metric in metrics}
                | {metric.name: {} for metric in not_computed}
                | {MOTION_SIMILARITY: references.depends_on if references else {}},
                {video.name: (video.prompt, video.sha256) for video in item.videos},
            )
            is_equal = json.dumps(found, sort_keys=True) == json.dumps(expected, sort_keys=True)
            folder = item.videos[0].folder
            is_current = get_package_versions().items() <= stored.versions.items()
            if references and (similarity := stored.estimates.get(MOTION_SIMILARITY)):
                is_current &= references.has_current_notes(similarity)
            if is_equal and is_current and folder and folder.samefile(stored.folder):
                return stored
        return None

    def _select_references(self, real: Sequence[VideoSource]) -> MotionReferences | None:
        if self.references is None and real:
            self.references = MotionReferences.from_videos(real, self.real_origin)
        return self.references

    @property
    def _real_name(self) -> str:
        return get_public_name(self.real.path.as_posix()) if self.real else ""

    def _collect_settings(self, item: VideoSet) -> dict[str, Any]:
        keys, videos = ("frames", "fps", "resolution"), item.videos
        settings = {key: self.sampling and getattr(self.sampling, key) for key in keys}
        settings |= build_encoding_settings(video.encoding for video in videos)
        settings |= build_generation_settings([video.record for video in videos])
        if fingerprint := find_common_model(videos):
            settings["fingerprint"] = fingerprint
            if name := videos[0].record.get("model"):
                settings["model"] = get_public_name(name)
        return settings


def _check_length(metrics: Sequence[Metric], num_frames: int) -> None:
    for metric in metrics:
        if num_frames < metric.min_frames:
            raise EvaluationError(
                f"The metric {metric.name} requires at least {metric.min_frames} frames, but got "
                f"{num_frames}. Increase --frames."
            )


def score_folders(
    folders: Sequence[LabeledFolder],
    out: Path | None,
    scorer: FolderScorer,
    size_remedy: str = "",
    runs: RunColumns | None = None,
) -> FolderScores:
    """Score the folders, and compare each with the first. See `score_sets`."""
    with report_phase("listing the videos"):
        sets = select_videos(folders, scorer.real)
    return score_sets(sets, out, scorer, size_remedy, runs)


def score_sets(
    sets: Sequence[VideoSet],
    out: Path | None,
    scorer: FolderScorer,
    size_remedy: str = "",
    runs: RunColumns | None = None,
) -> FolderScores:
    """Score the sets, and write their results, the per-video scores and a report into `out`.

    Each result is saved as soon as it is computed, and is reused while it is valid. Without `out`,
    nothing is written. For `size_remedy`, see `describe_settings_mismatch`. With `runs`, the report
    averages the training seeds of each label.

    Raises:
        UserError: If a video or a metric's weights are invalid, or `out` cannot be created.
        OSError: If a file cannot be written.
    """
    files = []
    if out is not None:
        make_folder(out)
        check_folder_writable(out)
        files = [out / name for name in _name_result_files([item.label for item in sets])]
    stored = [scorer.read_if_current(item, file) for item, file in zip(sets, files, strict=False)]
    stored = stored or [None] * len(sets)
    if missing := [item for item, found in zip(sets, stored, strict=True) if found is None]:
        scorer.check_videos(missing)
    results = []
    for index, (item, found) in enumerate(zip(sets, stored, strict=True)):
        results.append(sort_rows(found, item.order) if found else scorer.score(item))
        if files and results[-1] != found:
            replace_results(results[-1], files[index])
    with report_phase("comparing the results"):
        if runs:
            sections = [runs.compare(results, scorer.bounds, size_remedy)]
        else:
            sections = [compare_with_baseline(results, size_remedy)]
    if out is not None:
        table = format_score_table(results, runs.list_fields() if runs else ())
        write_report_file(out / SCORE_TABLE, table)
        files += [out / SCORE_TABLE, *write_report(sections, out)]
    return FolderScores(results, sections, files)


def _name_result_files(labels: Sequence[str]) -> list[str]:
    names: list[str] = []
    for label in labels:
        stem = slugify(label, _NAME_LENGTH)
        suffix = f"-{compute_short_hash(label)[:8]}" if f"{stem}.json" in names else ""
        names.append(f"{stem}{suffix}.json")
    return names


def warn_about_other_rates(
    rates: Mapping[str, float], sampling: ClipSamplingConfig, has_fvd: bool = False
) -> None:
    """Warn if any of the rates at which the videos were read is not the requested rate."""
    others = [f"{name} at {fps:.3g} fps" for name, fps in rates.items() if fps != sampling.fps]
    if others:
        advice = suggest_common_rate(
            [(sampling.frames, r) for r in (sampling.fps, *rates.values())], has_fvd
        )
        _log.warning(
            "%d of %d videos are not read at %g fps, because they are too short or have a lower "
            "frame rate (%s). %s",
            *(len(others), len(rates), sampling.fps, format_examples(others), advice),
        )
