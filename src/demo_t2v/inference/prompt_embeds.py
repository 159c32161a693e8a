"""Convert jobs to pipeline prompt arguments, either as text or as precomputed embeddings."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial, reduce
from typing import TYPE_CHECKING, Any

from demo_t2v.conditioning.blend import Blend
from demo_t2v.conditioning.motion_text import parse_motion_prompt
from demo_t2v.conditioning.motion_tokens import check_motion_tokens
from demo_t2v.conditioning.speed import FILE, SpeedCalibration
from demo_t2v.conditioning.timeline import MotionPrompt, Timeline
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.errors import ConfigError, MotionPromptError, MotionTokenError, SpeedError
from demo_t2v.core.messages import quote_value
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.inference.jobs import Job, Texts, join_motion_options, split_batches

if TYPE_CHECKING:
    from torch import Tensor

    from demo_t2v.models.text import TextEmbeddings
    from demo_t2v.pipeline import DemoPipeline
    from demo_t2v.weights.model import ModelInfo

PromptEmbeds = tuple["TextEmbeddings", "TextEmbeddings | None"]
"""The `prompt_embeds` and `negative_prompt_embeds` of one prompt, each with a batch size of 1."""


def encode_prompts(
    pipeline: DemoPipeline, jobs: Iterable[Job], config: ResolvedConfig
) -> dict[Texts, PromptEmbeds]:
    """Encode the prompts of all jobs and return CPU embeddings keyed by `Job.text_inputs`."""
    guided = make_guidance(**config.guidance_kwargs).uses_negative_prompt
    embeds: dict[Texts, PromptEmbeds] = {}
    distinct = list({job.text_inputs: job for job in jobs}.values())
    for batch in split_batches(distinct, config.batch_size):
        arguments = get_prompt_arguments(batch, config, {}, pipeline.speed_calibration)
        if not guided:
            arguments["negative_prompt"] = None
        states, negatives = pipeline.encode_prompt(**arguments, num_frames=config.num_frames)
        for row, job in enumerate(batch):
            select = partial(_copy_row_to_cpu, row)
            embeds[job.text_inputs] = states.map(select), negatives and negatives.map(select)
    return embeds


def count_embeddings(
    jobs: Iterable[Job], config: ResolvedConfig, calibration: SpeedCalibration | None
) -> int:
    """Estimate how many (L, D) embeddings `encode_prompts` stores for one text encoder."""
    count = 0
    distinct = list({job.text_inputs: job for job in jobs}.values())
    for batch in split_batches(distinct, config.batch_size):
        motions = (_build_motion_prompt(job, config, calibration) for job in batch)
        is_per_frame = any(isinstance(motion, Timeline) for motion in motions)
        count += len(batch) * (1 + (config.num_frames if is_per_frame else 1))  # with the negative
    return count


def get_prompt_arguments(
    jobs: Sequence[Job],
    config: ResolvedConfig,
    embeds: Mapping[Texts, PromptEmbeds],
    calibration: SpeedCalibration | None,
) -> dict[str, Any]:
    """Return the pipeline's prompt arguments for `jobs`, using `embeds` if they are available."""
    if embeds:
        positive, negative = zip(*(embeds[job.text_inputs] for job in jobs), strict=True)
        join = type(positive[0]).concatenate
        negatives = [states for states in negative if states is not None]
        return {
            "prompt_embeds": reduce(join, positive),
            "negative_prompt_embeds": reduce(join, negatives) if negatives else None,
        }
    motions = [_build_motion_prompt(job, config, calibration) for job in jobs]
    motion_prompts = [
        _wrap_as_literal_blend(job.prompt if motion is None else motion)
        for job, motion in zip(jobs, motions, strict=True)
    ]
    # Wan and LTX-Video need `motion_prompt` for separate guidance, even if this batch has none.
    separates = make_guidance(**config.guidance_kwargs).has_separate_scales
    has_motion = any(motion is not None for motion in motions)
    return {
        "prompt": [job.prompt for job in jobs],
        "motion_prompt": motion_prompts if has_motion or separates else None,
        "motion_crossfade": config.motion_crossfade,
        "negative_prompt": [
            config.negative_prompt if job.negative_prompt is None else job.negative_prompt
            for job in jobs
        ],
    }


def check_motion_support(
    jobs: Sequence[Job],
    config: ResolvedConfig,
    calibration: SpeedCalibration | None,
    frames_per_latent: int = 1,
) -> None:
    """Raise UserError if the model cannot use a job's motion prompt, motion token or speed."""
    latents = (config.num_frames - 1) // frames_per_latent + 1
    words = _read_token_names(config.motion_word or ())
    for job in {job.text_inputs: job for job in jobs}.values():
        try:
            motion = _build_motion_prompt(job, config, calibration)
            check_motion_tokens([job.prompt], [] if motion is None else [motion], words)
            if isinstance(motion, Timeline):
                motion.compute_latent_weights(latents, frames_per_latent, config.motion_crossfade)
        except (MotionPromptError, MotionTokenError) as error:
            if job.motion == join_motion_options(config.motion, config.motion_prompt):
                raise
            raise type(error)(
                f"id {quote_value(job.id)}: {error.problem}", remedy=error.remedy
            ) from None


def check_separate_guidance(jobs: Sequence[Job], config: ResolvedConfig, model: ModelInfo) -> None:
    """Raise ConfigError if separate guidance scales require a motion prompt and no job has one."""
    separates = make_guidance(**config.guidance_kwargs).has_separate_scales
    if separates and not model.spec.has_motion_encoder and not any(job.motion for job in jobs):
        raise ConfigError(
            f"With {model.public_name}, separate content and motion guidance require a motion "
            "prompt.",
            remedy="Pass --motion-prompt, or replace --content-guidance and --motion-guidance with "
            "--guidance.",
        )


def _read_token_names(sources: Sequence[str]) -> list[str]:
    """Return the names of the motion tokens in `sources`, raising an error for invalid files."""
    if not sources:
        return []
    from demo_t2v.loaders.motion_tokens import (
        MotionToken,
    )  # imports torch

    return [MotionToken.read(source).name for source in sources]


def _build_motion_prompt(
    job: Job, config: ResolvedConfig, calibration: SpeedCalibration | None
) -> MotionPrompt | None:
    """Parse a job's motion prompt or timeline and apply the requested speed."""
    motion: MotionPrompt | None = None
    if job.motion is not None:
        motion = parse_motion_prompt(job.motion, config.fps, config.num_frames, job.prompt)
    if job.speed is None:
        return motion
    if calibration is None:
        raise SpeedError(
            f"{config.model} has no speed calibration ({FILE}).", remedy="Remove --speed."
        )
    knob = calibration.speed_to_knob(job.speed, min(config.height, config.width), config.fps)
    return calibration.words.apply_speed(
        _wrap_as_literal_blend(job.prompt if motion is None else motion), knob
    )


def _wrap_as_literal_blend(prompt: MotionPrompt) -> Blend | Timeline:
    """Wrap a string in a `Blend` so that it is not parsed again for blend or timeline syntax."""
    return Blend((prompt,), (1.0,)) if isinstance(prompt, str) else prompt


def _copy_row_to_cpu(row: int, states: Tensor) -> Tensor:
    """Copy one prompt's embeddings (1, L, D) from a batch (B, L, D) to the CPU."""
    return states[row : row + 1].cpu().clone()
