"""Handle the speed and size options, which the built-in models only partially support."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Final

from demo_t2v.conditioning.motion_segments import format_motion, rewrite_segments
from demo_t2v.conditioning.motion_text import parse_motion_prompt
from demo_t2v.conditioning.speed import NAMED_SPEEDS, parse_speed
from demo_t2v.conditioning.timeline import Timeline
from demo_t2v.config.inference import ResolvedConfig, get_flag
from demo_t2v.core.errors import SpeedError, UserError
from demo_t2v.core.messages import quote_value, warn_once
from demo_t2v.inference.jobs import Job
from demo_t2v.loaders.base_model import identify_built_in_model
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.lora_record import LoraRecord, read_lora_record
from demo_t2v.synthetic.prompts.grammar import get_grammar
from demo_t2v.synthetic.prompts.prompt_parser import Motion, parse_prompt
from demo_t2v.weights.model import ModelInfo

_SPEED_FACTORS: Final = {"": 1.0, "slowly": 0.5, "quickly": 2.0}
"""The speed multiplier of each adverb in the training clips of the `tiny` and `toys` models."""
_MAX_PIXELS_PER_FRAME: Final = 8
_SPEED_PHRASE: Final = re.compile(
    r"\s*\b(very )?(slowly|quickly|fast|rapidly|gently|in slow motion)\b", re.IGNORECASE
)


def warn_about_size(
    model: ModelInfo,
    config: ResolvedConfig,
    notify: Callable[[str], object] = warn_once,
    name_option: Callable[[str], str] = get_flag,
    jobs: Sequence[Job] = (),
) -> None:
    """Warn if the requested resolution or length differs from a built-in model's training data."""
    name = identify_built_in_model(model.folder)
    if name not in BUILT_IN:
        return
    side, frames = model.defaults.side, model.defaults.frames
    if (config.height, config.width, config.num_frames) == (side, side, frames):
        return
    records = [_find_lora_record(lora.source) for lora in config.loras]
    trained = [record for record in records if record]
    unless = ", unless the LoRA was trained at this {}" if None in records else ""
    sizes = [(side, side), *((record.height, record.width) for record in trained)]
    if (config.height, config.width) not in sizes:
        notify(
            f"{name} was trained only at {side}x{side}. At {config.width}x{config.height}, the "
            f"video may be unrecognizable. Set {name_option('width')} and {name_option('height')} "
            f"to {side} for a usable result{unless.format('size')}."
        )
    # A LoRA does not lengthen the windows.
    has_windows = config.num_frames > max(frames, config.window_frames or 0)
    if has_windows and not (jobs and all(_has_timeline(job, config) for job in jobs)):
        notify(
            f"{name} was trained on {frames} frames. In longer videos the motion restarts or "
            f"stalls. For best results, use a timeline with one motion per {frames} frames."
        )
    elif config.num_frames < min([frames, *(record.frames for record in trained)]):
        notify(
            f"{name} was trained on {frames} frames. Shorter videos may end "
            f"mid-motion{unless.format('length')}."
        )


def _has_timeline(job: Job, config: ResolvedConfig) -> bool:
    return job.motion is not None and isinstance(
        parse_motion_prompt(job.motion, config.fps, config.num_frames, job.prompt), Timeline
    )


def _find_lora_record(source: str) -> LoraRecord | None:
    from demo_t2v.loaders.lora.files import find_lora_file  # imports diffusers

    with suppress(UserError, OSError):  # loading reports a missing LoRA
        return read_lora_record(find_lora_file(source))
    return None


def convert_speed_to_adverb(
    jobs: Sequence[Job],
    model: ModelInfo,
    config: ResolvedConfig,
    notify: Callable[[str], object] = warn_once,
    name_option: Callable[[str], str] = get_flag,
) -> Sequence[Job]:
    """Express each job's `speed` by adding "slowly" or "quickly" to its prompt.

    This conversion applies only to models that have a grammar but no speed calibration. For all
    other models, the jobs are returned unchanged. `notify` gets a warning if a speed is inexact.

    Raises:
        SpeedError: If the speed is malformed, or if a job's prompt has no action that moves the
            subject across the frame.
    """
    if all(job.speed is None for job in jobs) or model.speed_calibration is not None:
        return jobs
    if model.properties.grammar is None or not model.has_motion:
        return jobs
    name, grammar = model.public_name, get_grammar(model.properties.grammar)

    @cache
    def rewrite(prompt: str, motion: str | None, speed: str) -> tuple[str, str | None]:
        subject = parse_prompt(prompt).subject
        character = grammar.find_nearest_character(subject.concept) if subject else None
        character = character or grammar.default_characters[0]
        adjusted: list[str] = []

        def add_adverb(text: str) -> str:
            plain = _SPEED_PHRASE.sub("", text).strip()
            # Iterate in reverse so that insertions do not shift the remaining offsets.
            for parsed_motion in reversed(parse_prompt(plain).motions or [Motion()]):
                action = grammar.find_nearest_motion(character, parsed_motion).action
                if base_speed := grammar.characters[character][action]:
                    adverb = _find_nearest_adverb(
                        speed, action, base_speed, name, config, notify, name_option
                    )
                    end = parsed_motion.end or len(plain)
                    plain = f"{plain[:end]} {adverb}".rstrip() + plain[end:]
                    adjusted.append(action)
            return plain

        if motion is None:
            shown = prompt
            prompt = add_adverb(prompt)
        else:
            parsed = parse_motion_prompt(motion, config.fps, config.num_frames, prompt)
            shown = format_motion(parsed)
            motion = rewrite_segments(parsed, add_adverb)
        if not adjusted:
            raise SpeedError(
                f"{name} can change the speed only of actions that travel across the frame, such "
                f"as walking or flying, but got {quote_value(shown[:60])}.",
                remedy="Remove --speed.",
            )
        return prompt, motion

    return [
        job
        if job.speed is None
        else replace(job, speed=None).with_substitute(
            *rewrite(
                job.with_substitutes_applied.prompt, job.with_substitutes_applied.motion, job.speed
            )
        )
        for job in jobs
    ]


def _find_nearest_adverb(
    speed: str,
    action: str,
    base_speed: int,
    model: str,
    config: ResolvedConfig,
    notify: Callable[[str], object],
    name_option: Callable[[str], str],
) -> str:
    """Return the adverb whose speed in the training data is closest to the requested `speed`.

    `base_speed` is the speed of the action without an adverb, in pixels per frame.
    """
    number, unit = (
        (2.0 ** NAMED_SPEEDS[speed], "x") if speed in NAMED_SPEEDS else parse_speed(speed)
    )
    side = min(config.height, config.width)
    target_speed = number * {"px": 1, "sides/s": side / config.fps, "x": base_speed}[unit]
    pixels = {
        adverb: min(base_speed * factor, _MAX_PIXELS_PER_FRAME)
        for adverb, factor in _SPEED_FACTORS.items()
    }
    adverb = min(pixels, key=lambda key: abs(math.log(pixels[key] / max(target_speed, 1e-3))))
    if not math.isclose(pixels[adverb], target_speed):
        trained = ", ".join(f"{value:g}px" for value in sorted(set(pixels.values())))
        option = f"{name_option('speed')} {speed}"
        effect = "" if adverb else " That is the normal speed, so the action is unchanged."
        notify(
            f"Using {pixels[adverb]:g}px per frame for {option}, the closest of the speeds that "
            f"{model} was trained on for the action '{action}' ({trained}).{effect}"
        )
    return adverb
