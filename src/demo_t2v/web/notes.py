"""Collect the notes of a request: the CLI's messages, and the fields that have no effect.

The CLI logs most of its messages once per process. These functions word them for each request, with
form labels instead of flags, and share no state between requests.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from demo_t2v.conditioning.motion_text import parse_motion_prompt
from demo_t2v.conditioning.motion_tokens import extract_plain_text
from demo_t2v.conditioning.timeline import MotionPrompt, Timeline
from demo_t2v.config.inference import ResolvedConfig, get_label
from demo_t2v.core.errors import SpeedError, VideoError
from demo_t2v.core.messages import quote_value, truncate_text
from demo_t2v.data.video.images import read_image_size
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.inference.input_images import describe_crop
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.pipeline_calls import (
    warn_about_distilled_schedule,
    warn_about_lora_schedule,
    warn_about_negative_prompts,
)
from demo_t2v.inference.synthetic.default_model import (
    OTHER_MODELS_HINT,
    describe_job_prompts,
    describe_limits,
)
from demo_t2v.inference.synthetic.limits import convert_speed_to_adverb, warn_about_size
from demo_t2v.inference.workload import warn_about_unused_options
from demo_t2v.web.examples import get_built_in_name
from demo_t2v.web.request import BRANCH_GUIDANCE_FIELDS, GenerationRequest
from demo_t2v.web.served_model import ServedModel
from demo_t2v.weights.model import get_model_info, is_demo_pipeline

_NEED_MOTION_BRANCH: Final[Sequence[str]] = (
    "motion_crossfade",
    "motion_guidance_scale",
    "bypass_guidance_scale",
    "speed",
)


def collect_notes(model: ServedModel, request: GenerationRequest) -> list[str]:
    """Return the notes about a request's prompts and settings. Configure the scheduler first."""
    strength = request.motion_strengths[-1]
    requested = request.to_config(model.config, strength)
    config = get_model_info(model.pipeline).resolve_config(requested)
    typed = request.make_jobs(model.config, strength)
    jobs = convert_speed_to_adverb(typed, model.info, config, lambda _: None)
    notes: list[str] = []
    if _is_speed_used(request, config):
        notes += [note for job in typed for note in _describe_speed(model, job, config)]
    notes += _describe_prompts(model, request, jobs, config)
    notes += _describe_settings(model, jobs, config)
    notes += _describe_fields_without_effect(request, config)
    return [*filter(None, notes)]


def _is_speed_used(request: GenerationRequest, config: ResolvedConfig) -> bool:
    """Return False if only the motion branch, which a strength of 0 turns off, reads the speed."""
    is_read_from_prompt = get_built_in_name(config.model) == "toys" and not request.motion_prompt
    return config.motion_strength != 0 or is_read_from_prompt


def _describe_speed(model: ServedModel, job: Job, config: ResolvedConfig) -> Iterator[str]:
    """Describe how an adverb stands in for the speed. Each row of a timeline gets its own note."""
    motion = _parse_motion(job.motion or "", job.prompt, config)
    if not isinstance(motion, Timeline):
        yield _describe_adverb(model, job, config)
        return
    for start, part in zip(motion.starts, motion.prompts, strict=True):
        try:
            note = _describe_adverb(model, replace(job, motion=str(part)), config)
        except SpeedError:
            note = f"{_quote_label('speed')} has no effect, because this action does not travel."
        if note:
            yield f"Row at frame {start}, {quote_value(truncate_text(str(part), 60))}: {note}"


def _describe_adverb(model: ServedModel, job: Job, config: ResolvedConfig) -> str:
    rounded: list[str] = []
    (job,) = convert_speed_to_adverb([job], model.info, config, rounded.append, _quote_label)
    change = describe_job_prompts(job, config).describe("Generated")
    return " ".join(dict.fromkeys(filter(None, [change, *rounded])))


def _describe_prompts(
    model: ServedModel, request: GenerationRequest, jobs: Sequence[Job], config: ResolvedConfig
) -> Iterator[str]:
    """Describe the words that the model does not know or cannot show."""
    if (vocabulary := model.vocabulary) and not model.has_lora:
        tokens = getattr(model.pipeline, "motion_words", ())
        for job in (job.with_substitutes_applied for job in jobs):
            yield vocabulary.format_warning(job.prompt)
            motion = _parse_motion(job.motion or "", job.prompt, config)
            yield vocabulary.format_warning(extract_plain_text(motion, tokens))
    if request.model is None and config.lora is None:  # a substitution has its own notes
        limits = [describe_limits(config.model, job.prompt) for job in jobs]
        yield from [*limits, OTHER_MODELS_HINT] if any(limits) else ()


def _describe_settings(
    model: ServedModel, jobs: Sequence[Job], config: ResolvedConfig
) -> list[str]:
    pipeline = model.pipeline
    notes: list[str] = []
    warn_about_size(model.info, config, notes.append, _quote_label, jobs)
    warn_about_unused_options(config, notes.append, _quote_label)
    guidance = _quote_label("guidance_scale")
    warn_about_negative_prompts(pipeline, jobs, config, notes.append, guidance)
    if not is_demo_pipeline(pipeline):
        warn_about_lora_schedule(pipeline, config, notes.append, _quote_label)
        warn_about_distilled_schedule(pipeline, config, notes.append, _quote_label)
    if config.image:
        with suppress(OSError, VideoError):  # reported when the image is loaded
            width, height = read_image_size(Path(config.image))
            if crop := describe_crop(width, height, (config.height, config.width)):
                notes.append(f"{get_label('image')}: {crop}.")
    return notes


def _describe_fields_without_effect(
    request: GenerationRequest, config: ResolvedConfig
) -> Iterator[str]:
    """Name the fields that the user has set, but that another value disables."""
    fields = request.form.fields if request.form else {}
    typed = {name for name in request.options if str(fields.get(name) or "").strip()}
    if config.motion_strength == 0:
        names: list[str] = [
            name for name in _NEED_MOTION_BRANCH if name in typed and getattr(config, name)
        ]
        if request.motion_prompt:
            names.insert(0, "motion_prompt")
        if _is_speed_used(request, config):
            names = [name for name in names if name != "speed"]
        for name in names:
            yield f"{_quote_label(name)} has no effect with a motion strength of 0."
    elif "motion_crossfade" in typed and config.motion_crossfade and not request.grid:
        motion_prompt = _parse_motion(request.motion_prompt, request.prompt, config)
        if not isinstance(motion_prompt, Timeline):
            yield f"{_quote_label('motion_crossfade')} has no effect without a timeline."
    guidance = _quote_label("guidance_scale")
    is_guided = make_guidance(**config.guidance_kwargs).uses_negative_prompt
    if "guidance_interval" in typed and not is_guided:
        yield f"{_quote_label('guidance_interval')} has no effect while {guidance} is 1."
    has_preset = fields.get("preset") not in (None, "balanced")
    if has_preset and typed >= {"num_inference_steps", "scheduler", "guidance_interval"}:
        yield f"{_quote_label('preset')} has no effect, because you have set all of its values."
    if typed >= {"guidance_scale", *BRANCH_GUIDANCE_FIELDS}:
        content, motion = map(_quote_label, BRANCH_GUIDANCE_FIELDS)
        yield f"{guidance} has no effect, because {content} and {motion} replace it."


def _parse_motion(text: str, prompt: str, config: ResolvedConfig) -> MotionPrompt:
    """Parse a motion prompt, whose own notes were collected when the form was read."""
    return parse_motion_prompt(text, config.fps, config.num_frames, prompt, lambda _: None)


def _quote_label(key: str) -> str:
    """Name an option by the label of its form field."""
    return f"“{get_label(key)}”"
