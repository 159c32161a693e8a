"""Parsing of motion prompts from text and from JSON or YAML values.

| Format | Meaning |
| --- | --- |
| `falls` | One motion or blend (`conditioning.blend`) for all frames |
| `0: falls; 8: grows`, `0-7: falls`, `0.5s: grows`, `[0:02] grows` | Start frames or times |
| `{0: falls, 8: grows}`, `[[0, "falls"], [8, "grows"]]` | Start frames or times |
| `stands [1s: waves] [3s: jumps]` (FramePack-Studio) | Text outside the brackets fills the gaps |
| `"0": "waves", "16": "jumps"` (FizzNodes) | Each motion fades into the next |
| `waves | jumps`, `waves [0-50] | jumps [50-150]` (ComfyUI) | Equal or relative lengths |
| `{"local_prompts": ["waves", "jumps"], "segment_lengths": [1, 2]}` (Prompt Relay) | As above |
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from demo_t2v.conditioning.blend import Blend
from demo_t2v.conditioning.timeline import MotionPrompt, Timeline, as_blend
from demo_t2v.conditioning.timeline_reader import TimelineReader, is_timeline_entry
from demo_t2v.core.messages import warn_once

Entries = Sequence[tuple[int | str, str | Blend]] | Mapping[Any, Any]
"""A timeline given as (start frame or time, motion prompt) pairs, or as a mapping."""
MotionPrompts = MotionPrompt | Entries | Sequence[MotionPrompt | Entries]
"""The type of the pipeline's `motion_prompt` argument.

The value is either a single prompt, blend or timeline that applies to all content prompts, or a
list with one item per content prompt.
"""


def as_motion_prompts(
    motion_prompt: Any,
    fps: float | None = None,
    num_frames: int | None = None,
    prompts: Sequence[str] = (),
) -> list[MotionPrompt]:
    """Parse the pipeline's `motion_prompt` argument into one motion prompt per content prompt."""
    motions = split_motion_prompts(motion_prompt, len(prompts) or 1)
    contents = prompts if len(prompts) == len(motions) else [None] * len(motions)
    return [
        parse_motion_prompt(motion, fps, num_frames, prompt)
        for motion, prompt in zip(motions, contents, strict=True)
    ]


def split_motion_prompts(motion_prompt: Any, count: int) -> list[Any]:
    """Split `motion_prompt` into one unparsed motion prompt per content prompt.

    A single item is repeated `count` times.
    """
    if isinstance(motion_prompt, str | Blend | Timeline | Mapping):
        return [motion_prompt] * count
    motions = list(motion_prompt)
    return [motions] * count if motions and is_timeline_entry(motions[0]) else motions


def parse_motion_prompt(
    motion: Any,
    fps: float | None = None,
    num_frames: int | None = None,
    prompt: str | None = None,
    notify: Callable[[str], object] = warn_once,
) -> MotionPrompt:
    """Parse a motion prompt into its simplest representation.

    Args:
        motion: A `Blend`, a `Timeline`, or a value in one of the formats listed in the module
            docstring. A list of strings is treated as the entries of one timeline.
        fps: Frame rate of the video, if known.
        num_frames: Length of the video, if known.
        prompt: The content prompt, if known.
        notify: Called with a warning if a start or end time has no effect.

    Returns:
        A string for a single unweighted prompt, a `Blend` for weighted prompts, or a `Timeline` for
        multiple segments.

    Raises:
        MotionPromptError: If the motion prompt is invalid.
    """
    reader = TimelineReader(fps, num_frames, prompt, notify)
    if isinstance(motion, str):
        motion = reader.read_text(motion)
    elif not isinstance(motion, Blend | Timeline):
        motion = reader.read_value(motion)
    if isinstance(motion, Timeline):
        if len(motion.prompts) > 1:
            return motion
        motion = motion.prompts[0]
    blend = as_blend(motion)
    return blend.prompts[0] if blend.is_plain else blend
