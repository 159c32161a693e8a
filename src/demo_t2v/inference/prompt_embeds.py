"""Prompts for the pipeline, as texts or as embeddings."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial, reduce
from typing import TYPE_CHECKING, Any

from demo_t2v.conditioning.blend import Blend, MotionPromptError
from demo_t2v.conditioning.motion_text import read_motion
from demo_t2v.conditioning.motion_words import MotionWordError, check_words
from demo_t2v.conditioning.speed import FILE, SpeedCalibration, SpeedError
from demo_t2v.conditioning.timeline import MotionPrompt, Timeline
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.messages import quoted
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.inference.jobs import Job, Texts, motion_text, split_batches

if TYPE_CHECKING:
    from torch import Tensor

    from demo_t2v.models.text import TextStates
    from demo_t2v.pipeline import DemoPipeline

PromptEmbeds = tuple["TextStates", "TextStates | None"]
"""A prompt's `prompt_embeds` and `negative_prompt_embeds`, one row each."""


def encode_prompts(
    pipeline: DemoPipeline, jobs: Iterable[Job], config: ResolvedConfig
) -> dict[Texts, PromptEmbeds]:
    """The embeddings of each job's texts, on the CPU, by `Job.texts`."""
    guided = make_guidance(**config.guidance).uses_negative
    embeds: dict[Texts, PromptEmbeds] = {}
    distinct = list({job.texts: job for job in jobs}.values())
    for batch in split_batches(distinct, config.batch_size):
        arguments = prompt_arguments(batch, config, {}, pipeline.speed_calibration)
        if not guided:
            arguments["negative_prompt"] = None
        states, negatives = pipeline.encode_prompt(**arguments, num_frames=config.num_frames)
        for row, job in enumerate(batch):
            select = partial(_row, row)
            embeds[job.texts] = states.map(select), negatives and negatives.map(select)
    return embeds


def prompt_arguments(
    jobs: Sequence[Job],
    config: ResolvedConfig,
    embeds: Mapping[Texts, PromptEmbeds],
    calibration: SpeedCalibration | None,
) -> dict[str, Any]:
    """The pipeline's arguments for the jobs' prompts: the embeddings if there are any."""
    if embeds:
        positive, negative = zip(*(embeds[job.texts] for job in jobs), strict=True)
        join = type(positive[0]).join
        negatives = [states for states in negative if states is not None]
        return {
            "prompt_embeds": reduce(join, positive),
            "negative_prompt_embeds": reduce(join, negatives) if negatives else None,
        }
    motions = [_motion_prompt(job, config, calibration) for job in jobs]
    given = [
        _plain(job.prompt if motion is None else motion)
        for job, motion in zip(jobs, motions, strict=True)
    ]
    return {
        "prompt": [job.prompt for job in jobs],
        "motion_prompt": None if all(motion is None for motion in motions) else given,
        "motion_crossfade": config.motion_crossfade,
        "negative_prompt": [
            config.negative_prompt if job.negative_prompt is None else job.negative_prompt
            for job in jobs
        ],
    }


def check_motion(
    jobs: Sequence[Job],
    config: ResolvedConfig,
    calibration: SpeedCalibration | None,
    frames_per_latent: int = 1,
) -> None:
    """Raise a UserError for motion prompts, motion words and speeds that the model cannot use."""
    latents = (config.num_frames - 1) // frames_per_latent + 1
    words = _word_names(config.motion_word or ())
    for job in {job.texts: job for job in jobs}.values():
        try:
            motion = _motion_prompt(job, config, calibration)
            check_words([job.prompt], [] if motion is None else [motion], words)
            if isinstance(motion, Timeline):
                motion.latent_weights(latents, frames_per_latent, config.motion_crossfade)
        except (MotionPromptError, MotionWordError) as error:
            if job.motion == motion_text(config.motion, config.motion_prompt):
                raise
            raise type(error)(f"id {quoted(job.id)}: {error}") from None


def _word_names(sources: Sequence[str]) -> list[str]:
    """The names of motion words. Raises MotionWordError for other files."""
    if not sources:
        return []
    from demo_t2v.loaders.motion_token_files import MotionWord  # few videos need one

    return [MotionWord.read(source).name for source in sources]


def _motion_prompt(
    job: Job, config: ResolvedConfig, calibration: SpeedCalibration | None
) -> MotionPrompt | None:
    """The job's motion prompt or timeline at its speed. Raises MotionPromptError and SpeedError."""
    motion: MotionPrompt | None = None
    if job.motion is not None:
        motion = read_motion(job.motion, config.fps, config.num_frames, job.prompt)
    if job.speed is None:
        return motion
    if calibration is None:
        raise SpeedError(
            f"speed: {config.model} has no speed calibration ({FILE}); leave speed out, or measure "
            "one by scripts/assets/calibrate_speed.py"
        )
    knob = calibration.knob(job.speed, min(config.height, config.width), config.fps)
    return calibration.words.steer(_plain(job.prompt if motion is None else motion), knob)


def _plain(prompt: MotionPrompt) -> Blend | Timeline:
    """A motion prompt whose text is not read again, as a blend or a timeline."""
    return Blend((prompt,), (1.0,)) if isinstance(prompt, str) else prompt


def _row(row: int, states: Tensor) -> Tensor:
    """One prompt's states (1, L, D) of those of a batch (B, L, D)."""
    return states[row : row + 1].cpu().clone()
