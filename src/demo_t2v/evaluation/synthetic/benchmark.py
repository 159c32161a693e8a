"""The sprite benchmark: how often a model makes the requested thing and motion.

A fixed list of prompts names pairs (thing, motion) of the training and held-out pairs.
`classification` recognizes thing and motion in each video without a learned network. The same
prompts rendered by the sprite world give the upper bound.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import video_settings
from demo_t2v.data.clips.whole_clips import Frames
from demo_t2v.evaluation.errors import prefix_errors
from demo_t2v.evaluation.measurement import measure
from demo_t2v.evaluation.synthetic.prompts import HELD_OUT, TRAINED, SpritePrompt, list_prompts
from demo_t2v.evaluation.synthetic.score import BENCHMARK_VERSION, REAL_CLIPS, Report, Subject
from demo_t2v.evaluation.synthetic.scoring import complete_to_score, sprite_score
from demo_t2v.evaluation.synthetic.toy_prompts import list_toy_prompts
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.jobs import make_jobs
from demo_t2v.inference.runner import Runner
from demo_t2v.model_zoo.resolve import resolve
from demo_t2v.synthetic import World


def prompts_of(
    world: World,
    num_trained: int,
    num_held_out: int,
    seed: int = 0,
    known: Vocabulary | None = None,
) -> Sequence[SpritePrompt]:
    """The prompts of a world; of `toys`, those in the words of `known` (None: all).

    Raises EvaluationError for more than it has.
    """
    if world == "sprites":
        return list_prompts(num_trained, num_held_out, seed)
    return list_toy_prompts(num_trained, num_held_out, seed, known)


def evaluate(
    model: str,
    *,
    world: World = "sprites",
    base: str | None = None,
    num_trained: int = TRAINED,
    num_held_out: int = HELD_OUT,
    config: InferenceConfig | None = None,
    on_video: Callable[[], None] | None = None,
) -> Report:
    """Score a model, the base network `base` if given, and the world itself that both learned.

    Models are names, folders or hub repositories; `config` has the settings of their videos
    (default: their own, with seed 0), and its model and prompts are not used.
    `on_video` is called after each video. Raises EvaluationError for more prompts than there are
    pairs or for a size that cannot be scored, model_folder.ModelError.
    """
    config = config or InferenceConfig(batch_size=16)
    models = {"model": model} | ({"base": base} if base else {})
    resolved = {role: resolve(name) for role, name in models.items()}
    known = Vocabulary.read(resolved["model"].components)
    prompts = prompts_of(world, num_trained, num_held_out, config.seed, known)
    complete = {}
    for role, found in resolved.items():
        with prefix_errors(found.name):
            complete[role] = complete_to_score(found, config)
    jobs = make_jobs([(prompt.id, prompt.prompt) for prompt in prompts], 1, config.seed, config)
    metric = replace(sprite_score(prompts), min_frames=1)
    score = partial(measure, [metric], on_video=on_video)
    subjects = []
    for role, found in resolved.items():
        runner = Runner.load(found, complete[role])
        videos = (
            VideoSource(made.job.id, made.frames, made.job.prompt, fps=runner.config.fps)
            for made in runner.videos(jobs)
        )
        settings = {"model_hash": found.fingerprint, **video_settings(runner.config)}
        results = score(videos, subject=found.name, settings=settings)
        subjects.append(Subject.of(role, prompts, results))
    count, side = complete["model"].num_frames, complete["model"].height
    clips = (
        VideoSource(prompt.id, real_clip(prompt, count, side), prompt.prompt) for prompt in prompts
    )
    settings = {"num_frames": count, "height": side, "width": side}
    results = score(
        clips, subject="sprite world" if world == "sprites" else world, settings=settings
    )
    subjects.append(Subject.of(REAL_CLIPS, prompts, results))
    return Report(config.seed, subjects, BENCHMARK_VERSION, results.versions)


def real_clip(prompt: SpritePrompt, frames: int, side: int) -> Frames:
    """The world's own video of a prompt, (F, H, W, 3)."""
    return prompt.draw(frames, side)
