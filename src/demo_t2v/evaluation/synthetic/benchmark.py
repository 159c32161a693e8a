"""Measures how often a model generates the requested character and action.

The prompts are fixed and cover both the (character, action) pairs seen in training and the held-out
pairs. The dataset's template-matching classifier scores each video. Ground-truth clips rendered for
the same prompts give an upper bound on the score.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import get_video_settings
from demo_t2v.core.devices import free_memory
from demo_t2v.core.messages import warn_once
from demo_t2v.data.clips.whole_clips import Frames
from demo_t2v.evaluation.errors import prefix_errors
from demo_t2v.evaluation.measurement import compute_metrics
from demo_t2v.evaluation.synthetic.prompts import HELD_OUT, TRAINED, SpritePrompt, list_prompts
from demo_t2v.evaluation.synthetic.score import (
    BENCHMARK_VERSION,
    REAL_CLIPS,
    ScoreReport,
    SourceScores,
)
from demo_t2v.evaluation.synthetic.scoring import make_accuracy_metric, resolve_scoring_config
from demo_t2v.evaluation.synthetic.toy_prompts import list_toy_prompts
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.model_loading import plan_and_load
from demo_t2v.synthetic import DatasetName
from demo_t2v.synthetic.dataset import find_model_dataset
from demo_t2v.weights.content_hash import compute_content_hash
from demo_t2v.weights.model import ModelInfo
from demo_t2v.weights.resolve import resolve


def get_prompts(
    world: DatasetName,
    num_trained: int,
    num_held_out: int,
    seed: int = 0,
    known: Vocabulary | None = None,
) -> Sequence[SpritePrompt]:
    """Return the benchmark prompts of a dataset.

    For `toys`, prompts are skipped if they contain words that are not in the `known` vocabulary.
    Raises EvaluationError if the dataset has fewer prompts than requested.
    """
    if world == "sprites":
        return list_prompts(num_trained, num_held_out, seed)
    return list_toy_prompts(num_trained, num_held_out, seed, known)


def evaluate(
    model: str,
    *,
    world: DatasetName | None = None,
    base: str | None = None,
    num_trained: int = TRAINED,
    num_held_out: int = HELD_OUT,
    config: InferenceConfig | None = None,
    on_video: Callable[[], None] | None = None,
) -> ScoreReport:
    """Score a model, an optional baseline, and rendered clips on the same prompts.

    Args:
        model: Built-in name, folder or Hub repository of the model.
        world: Dataset to score on. Defaults to the dataset that the model was trained on, or to
            `sprites` if the training dataset cannot be inferred.
        base: Baseline model to compare with.
        num_trained: Number of prompts whose (character, action) pair was seen in training.
        num_held_out: Number of prompts whose (character, action) pair was held out from training.
        config: Generation settings. The model and prompts in this config are ignored. Defaults to
            each model's default settings with seed 0.
        on_video: Called after each video is scored.

    Returns:
        A report that lists the model's scores first and the rendered clips' scores last.

    Raises:
        EvaluationError: If too many prompts are requested or the videos are too small to score.
        ModelError: If a model cannot be found or loaded.
    """
    config = config or InferenceConfig(batch_size=16)
    models = {"model": model} | ({"base": base} if base else {})
    resolved = {role: resolve(name) for role, name in models.items()}
    world = _select_dataset(resolved["model"], world)
    known = Vocabulary.read(resolved["model"].components_folder)
    prompts = get_prompts(world, num_trained, num_held_out, config.seed, known)
    configs = {}
    for role, info in resolved.items():
        with prefix_errors(info.name):
            configs[role] = resolve_scoring_config(info, config)
    jobs = make_jobs([(prompt.id, prompt.prompt) for prompt in prompts], 1, config.seed, config)
    metric = replace(make_accuracy_metric(prompts), min_frames=1)
    score = partial(compute_metrics, [metric], on_video=on_video)
    subjects = []
    for role, info in resolved.items():
        content_hash = compute_content_hash(info) if role == "model" and info.is_demo else None
        runner = plan_and_load(info, configs[role], jobs)
        videos = (
            VideoSource(video.job.id, video.frames, video.job.prompt, fps=configs[role].fps)
            for video in runner.generate_videos(jobs)
        )
        settings = {"model_hash": info.fingerprint, **get_video_settings(runner.config)}
        results = score(videos, subject=info.public_name, settings=settings)
        scores = SourceScores.from_results(role, prompts, results)
        subjects.append(replace(scores, content_hash=content_hash))
        del runner, videos
        free_memory()  # before the next model loads
    num_frames, size = configs["model"].num_frames, configs["model"].height
    clips = (
        VideoSource(prompt.id, render_reference(prompt, num_frames, size), prompt.prompt)
        for prompt in prompts
    )
    settings = {"num_frames": num_frames, "height": size, "width": size}
    results = score(
        clips, subject="sprite world" if world == "sprites" else world, settings=settings
    )
    subjects.append(SourceScores.from_results(REAL_CLIPS, prompts, results))
    return ScoreReport(config.seed, subjects, BENCHMARK_VERSION, results.versions)


def _select_dataset(model: ModelInfo, requested: DatasetName | None) -> DatasetName:
    """Return the requested dataset, or the model's training dataset if none was requested.

    A warning is issued if the requested dataset is not the one that the model was trained on.
    """
    inferred = find_model_dataset(model.folder)
    if inferred is None:
        return requested or "sprites"
    if requested not in (None, inferred.name):
        warn_once(
            f"{model.name} was trained on the {inferred.name} dataset but is being scored on "
            f"{requested}. Remove --dataset to score the model on {inferred.name}."
        )
    return requested or inferred.name


def render_reference(prompt: SpritePrompt, frames: int, side: int) -> Frames:
    """Render the ground-truth video (F, H, W, 3) of a prompt."""
    return prompt.render_video(frames, side)
