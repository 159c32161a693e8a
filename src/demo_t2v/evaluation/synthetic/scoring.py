"""The "sprite score" metric, which checks the character, action and scene of a video.

The same `sprite_score` metric is used to evaluate a model, a folder of videos, or a benchmark
config.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np

from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.messages import format_examples, quote_value
from demo_t2v.data.clips.whole_clips import get_evenly_spaced_indices
from demo_t2v.evaluation.errors import prefix_errors
from demo_t2v.evaluation.generation_settings import build_generation_settings
from demo_t2v.evaluation.measurement import check_videos, compute_metrics
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.statistics import summarize_percentage
from demo_t2v.evaluation.synthetic.prompts import SpritePrompt
from demo_t2v.evaluation.synthetic.score import (
    BENCHMARK_VERSION,
    ScoreReport,
    SourceScores,
    VideoScore,
)
from demo_t2v.evaluation.video_groups import group_videos
from demo_t2v.evaluation.video_selection import CopyFinder
from demo_t2v.evaluation.videos import VideoClip, VideoSource, find_common_model, list_videos
from demo_t2v.synthetic.scene import CLASSIFIER_RESOLUTION
from demo_t2v.weights.model import ModelInfo

FPS: Final = 8
"""Frame rate of the synthetic clips."""
FRAMES: Final = 16
"""Number of frames in a synthetic clip."""
MIN_FRAMES: Final = 8
"""Minimum number of frames needed to distinguish all motions."""


def resolve_scoring_config(model: ModelInfo, config: InferenceConfig) -> ResolvedConfig:
    """Resolve a model's generation settings and check that its videos can be scored.

    Raises ConfigError for invalid settings, and EvaluationError if the videos would be too small.
    """
    resolved = model.resolve_config(config)
    if min(resolved.height, resolved.width) < CLASSIFIER_RESOLUTION:
        raise EvaluationError(
            f"The videos would be {resolved.width}x{resolved.height} pixels, "
            f"but scoring needs at least {CLASSIFIER_RESOLUTION}x{CLASSIFIER_RESOLUTION}."
        )
    return resolved


def score_folder(
    folder: Path,
    prompts: Sequence[SpritePrompt],
    *,
    processes: int = 1,
    on_video: Callable[[], None] | None = None,
) -> ScoreReport:
    """Score the videos in `folder` and return a report with a single video source, `model`.

    Each video is matched to a prompt by its ID in the `demo-t2v generate` manifest or, if it has no
    ID, by its file name without the extension. Videos that match no prompt are ignored, and prompts
    without a video are listed in `missing`.

    Raises:
        EvaluationError: If no video matches, the videos mix models or settings, two videos have
            the same id, a video's recorded prompt differs from the benchmark prompt with that id,
            or a video is unreadable, too small or too short.
    """
    metrics, videos = [make_accuracy_metric(prompts)], _match_videos(folder, prompts)
    check_videos(metrics, videos)
    model = find_common_model(videos)
    settings = build_generation_settings([video.record for video in videos]).get("generation", {})
    results = compute_metrics(
        metrics,
        videos,
        subject=get_public_name(folder.as_posix()),
        settings={"model_hash": model, **settings} if model else {},
        processes=processes,
        on_video=on_video,
    )
    subject = SourceScores.from_results("model", prompts, results)
    return ScoreReport(None, [subject], BENCHMARK_VERSION, results.versions)


def _match_videos(folder: Path, prompts: Iterable[SpritePrompt]) -> list[VideoSource]:
    """Return the videos whose IDs match one of `prompts`, with the prompt text attached."""
    requested = {prompt.id: prompt.prompt for prompt in prompts}
    videos_by_id: dict[str, VideoSource] = {}
    copies = CopyFinder()
    listed = copies.drop_copies_of_generated(list_videos(folder))
    groups = group_videos(video for video in listed if video.id in requested)
    if len(groups) > 1:
        labels = format_examples([f"[{group.label}]" for group in groups])
        raise EvaluationError(
            f"{folder} mixes videos of different models or settings: {labels}. Generate the videos "
            "of each in a separate folder."
        )
    named = [replace(v, prompt=v.prompt or requested[v.id]) for g in groups for v in g.videos]
    for video in copies.drop_copies(named):
        other = videos_by_id.setdefault(video.id, video)
        if other is not video:
            raise EvaluationError(
                f"{other.name} and {video.name} in {folder} both have the ID {video.id}. Keep only "
                "one video per prompt."
            )
        if video.prompt != requested[video.id]:
            raise EvaluationError(
                f"{video.label} was generated from the prompt {quote_value(video.prompt)}, but "
                f"benchmark version {BENCHMARK_VERSION} expects {quote_value(requested[video.id])} "
                f"for the ID {video.id}. Check --dataset, or regenerate the video."
            )
    if not videos_by_id:
        example_id = next(iter(requested), "")
        raise EvaluationError(
            f"{folder} contains no videos named after a benchmark prompt ID, such as {example_id}. "
            "Use --write-prompts FILE.csv to list the IDs and prompts."
        )
    return [*videos_by_id.values()]


def make_accuracy_metric(prompts: Iterable[SpritePrompt]) -> Metric:
    """Create a metric for the percentage of videos that show the requested character and action.

    Videos are matched to `prompts` by prompt text, and each video scores either 100 or 0. The
    estimate's `extra` holds the percentage for each criterion, separately for trained and held-out
    pairs. Per-video records also include the classification, as in `VideoScore`.
    """
    return Metric(
        "sprite score",
        partial(_score_video, prompts={prompt.prompt: prompt for prompt in prompts}),
        "higher",
        summarize_percentage,
        {"benchmark version": BENCHMARK_VERSION},
        min_frames=MIN_FRAMES,
    )


def _score_video(clip: VideoClip, prompts: Mapping[str, SpritePrompt]) -> dict[str, Any]:
    """Classify a video and score each criterion as 100 or 0.

    In the synthetic datasets, a motion lasts for an entire clip, so the video is classified as a
    whole. The video is first subsampled to 8 fps, but never to fewer than 16 frames.
    """
    prompt = prompts.get(clip.prompt)
    if prompt is None:
        raise EvaluationError(
            f"{clip.name}: {quote_value(clip.prompt)} is not one of the benchmark prompts."
        )
    length = len(clip.stream)
    count = min(length, max(FRAMES, round(length * FPS / clip.fps)))
    indices = get_evenly_spaced_indices(length, count)
    with prefix_errors(clip.name):
        seen = prompt.classify_video(np.stack([*clip.stream[indices]]))
    correct = VideoScore.from_metrics(prompt, seen).criteria_met
    split = "held out" if prompt.held_out else "trained"
    criteria = {f"{name}, {split}": 100.0 * passed for name, passed in correct.items()}
    return {"right": 100.0 * correct["both"], **criteria, **seen}
