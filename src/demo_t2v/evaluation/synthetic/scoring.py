"""The sprite score of videos: which thing, motion and background each of them shows.

`sprite_score` measures the videos of models, of folders and of protocols.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.messages import quoted
from demo_t2v.data.clips.whole_clips import spread_indices
from demo_t2v.evaluation.errors import EvaluationError, prefix_errors
from demo_t2v.evaluation.measurement import check_videos, measure
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.results import name_folder
from demo_t2v.evaluation.statistics import percentage
from demo_t2v.evaluation.synthetic.prompts import SpritePrompt
from demo_t2v.evaluation.synthetic.score import BENCHMARK_VERSION, Report, Subject, VideoScore
from demo_t2v.evaluation.videos import VideoClip, VideoSource, list_videos, one_model
from demo_t2v.model_zoo.model import ModelInfo
from demo_t2v.synthetic.scene import SIDE

FPS: Final = 8
"""Frames a second of the sprite world's clips."""
FRAMES: Final = 16
"""Frames of the sprite world's clips."""
MIN_FRAMES: Final = 8
"""Fewer frames of a file do not tell all motions apart."""


def complete_to_score(model: ModelInfo, config: InferenceConfig) -> ResolvedConfig:
    """The settings of a model's videos, checked before any is made.

    Raises ConfigError, and EvaluationError for videos that are too small.
    """
    complete = model.complete(config)
    if min(complete.height, complete.width) < SIDE:
        raise EvaluationError(
            f"makes videos of {complete.width}x{complete.height} pixels; "
            f"the sprite score needs at least {SIDE}x{SIDE}"
        )
    return complete


def score_folder(
    folder: Path,
    prompts: Sequence[SpritePrompt],
    *,
    processes: int = 1,
    on_video: Callable[[], None] | None = None,
) -> Report:
    """The report of the videos in `folder`, in the role `model`.

    A video belongs to a prompt by its id in the manifest of `demo-t2v generate`, or else by its
    name without the ending. Other videos do not count. Prompts without a video are `missing`.
    Raises EvaluationError for a folder without videos of the prompts, for two of one prompt or one
    of another prompt, and for a video that does not decode, is too small or too short.
    """
    metrics, videos = [sprite_score(prompts)], _match(folder, prompts)
    check_videos(metrics, videos)
    model = one_model(videos)
    results = measure(
        metrics,
        videos,
        subject=name_folder(folder),
        settings={"model_hash": model} if model else {},
        processes=processes,
        on_video=on_video,
    )
    subject = Subject.of("model", prompts, results)
    return Report(None, [subject], BENCHMARK_VERSION, results.versions)


def _match(folder: Path, prompts: Iterable[SpritePrompt]) -> list[VideoSource]:
    """The videos with the ids of `prompts`, and with their texts. Raises EvaluationError."""
    requested = {prompt.id: prompt.prompt for prompt in prompts}
    found: dict[str, VideoSource] = {}
    for video in list_videos(folder):
        if video.id not in requested:
            continue
        other = found.setdefault(video.id, video)
        if other is not video:
            raise EvaluationError(
                f"{folder}: {other.name} and {video.name} are both {video.id}; "
                "the sprite score takes one video for each prompt"
            )
        if video.prompt not in ("", requested[video.id]):
            raise EvaluationError(
                f"{video.label}: was made for {quoted(video.prompt)}; "
                f"{video.id} of version {BENCHMARK_VERSION} is {quoted(requested[video.id])}"
            )
    if not found:
        raise EvaluationError(
            f"{folder}: has no video with the id of a prompt, such as {next(iter(requested), '')}; "
            "`demo-t2v evaluate sprites --write-prompts FILE.csv` lists them"
        )
    return [replace(video, prompt=requested[key]) for key, video in found.items()]


def sprite_score(prompts: Iterable[SpritePrompt]) -> Metric:
    """Percent of the videos that show the requested thing and motion: 100 or 0 for each video.

    Videos belong to `prompts` by their text. The figure's `extra` has the percent of each criterion
    for trained and for held-out pairs. Rows also state what the video shows, as in `VideoScore`.
    """
    return Metric(
        "sprite score",
        partial(_score, prompts={prompt.prompt: prompt for prompt in prompts}),
        "higher",
        percentage,
        {"benchmark version": BENCHMARK_VERSION},
        min_frames=MIN_FRAMES,
    )


def _score(clip: VideoClip, prompts: Mapping[str, SpritePrompt]) -> dict[str, Any]:
    """What a video shows, and the criteria that it meets, in percent.

    The motions of the sprite world extend over a whole clip, so the whole video is one clip, of 8
    frames a second as there. Where the video has them, at least 16 frames count. Raises
    EvaluationError for another prompt and for a shape that `classify_video` does not take.
    """
    prompt = prompts.get(clip.prompt)
    if prompt is None:
        raise EvaluationError(
            f"{clip.name}: {quoted(clip.prompt)} is no prompt of the sprite score"
        )
    length = len(clip.frames)
    count = min(length, max(FRAMES, round(length * FPS / clip.fps)))
    with prefix_errors(clip.name):
        seen = prompt.see(clip.frames[spread_indices(length, count)])
    right = VideoScore.of(prompt, seen).right
    pairs = "held out" if prompt.held_out else "trained"
    criteria = {f"{name}, {pairs}": 100.0 * each for name, each in right.items()}
    return {"right": 100.0 * right["both"], **criteria, **seen}
