"""Checks of the inputs of a call of DemoPipeline, as pure functions."""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterable, Sequence
from typing import Any

from demo_t2v.conditioning.motion_text import MotionPrompts, split_motion_prompts
from demo_t2v.core.messages import suggest
from demo_t2v.models.text import TextStates


def as_list(prompt: str | Sequence[str]) -> list[str]:
    """One or several prompts as a list."""
    return [prompt] if isinstance(prompt, str) else list(prompt)


def default_to(value: Any, default: Any) -> Any:
    """`value`, or `default` where it is None."""
    return default if value is None else value


def with_any_argument(signature: inspect.Signature) -> inspect.Signature:
    """The signature with `**options`.

    Servers silently leave out what a signature does not name, unless it takes any argument. With
    `check_arguments` the request gets an error instead.
    """
    options = inspect.Parameter("options", inspect.Parameter.VAR_KEYWORD)
    return signature.replace(parameters=[*signature.parameters.values(), options])


def check_arguments(names: Iterable[str], signature: inspect.Signature) -> None:
    """Raise TypeError for an argument that the signature does not name."""
    known = [name for name in signature.parameters if name != "self"]
    for name in names:
        if name not in known:
            raise TypeError(f"{name}: is no argument of this pipeline; {suggest(name, known)}")


def check_choices(name: str, values: Sequence[str], choices: list[str]) -> None:
    """Raise ValueError for a value that is not one of the choices."""
    for value in values:
        if value not in choices:
            raise ValueError(f"{name} {value!r}: must be {' or '.join(choices)}")


def check_at_least_one(**counts: int) -> None:
    """Raise ValueError for a number below 1."""
    for name, value in counts.items():
        if value < 1:
            raise ValueError(f"{name} {value}: must be at least 1")


def check_finite(**numbers: float) -> None:
    """Raise ValueError for a number that would give frames without finite numbers."""
    for name, value in numbers.items():
        if not math.isfinite(value):
            raise ValueError(f"{name} {value}: must be finite")


def check_length(count: int, name: str, values: Any, what: str = "prompts") -> None:
    """Raise ValueError for a list that does not have one value for each of `count` `what`."""
    if isinstance(values, list | tuple) and len(values) != count:
        raise ValueError(f"{name}: {len(values)} given for {count} {what}")


def check_generator(generator: Any, num_videos: int) -> None:
    """Raise ValueError for a seed in place of a generator, and for a list of another length."""
    if isinstance(generator, int):
        right = f"a torch.Generator, as in torch.Generator().manual_seed({generator})"
        raise ValueError(f"generator {generator}: must be {right}")
    check_length(num_videos, "generator", generator, "videos")


def check_embeds(name: str, states: TextStates | None, num_frames: int) -> None:
    """Raise ValueError for states of a timeline for another number of frames."""
    made = states.eot_index.shape[1] if states is not None and states.per_frame else num_frames
    if made != num_frames:
        raise ValueError(
            f"{name}: made for {made} frames, not {num_frames}; give encode_prompt this num_frames"
        )


def count_prompts(
    prompt: str | Sequence[str] | None,
    motion_prompt: MotionPrompts | None,
    negative_prompt: str | Sequence[str] | None,
    prompt_embeds: TextStates | None,
    negative_prompt_embeds: TextStates | None,
    guided: bool,
) -> int:
    """The number of prompts, which are given as texts or as the results of `encode_prompt`.

    Raises ValueError for no prompt, for lists of different lengths and for prompts in both forms.
    """
    if prompt_embeds is None:
        prompts = [] if prompt is None else as_list(prompt)
        if not prompts:
            raise ValueError("prompt: none given")
        if negative_prompt_embeds is not None:
            raise ValueError("negative_prompt_embeds: must come with prompt_embeds")
        if motion_prompt is not None:
            motions = split_motion_prompts(motion_prompt, len(prompts))
            check_length(len(prompts), "motion_prompt", motions)
        if negative_prompt is not None and not isinstance(negative_prompt, str):
            check_length(len(prompts), "negative_prompt", as_list(negative_prompt))
        return len(prompts)
    if prompt is not None or motion_prompt is not None or negative_prompt:
        raise ValueError("prompt_embeds: must come without prompt, motion_prompt, negative_prompt")
    count = len(prompt_embeds.content)
    if guided and negative_prompt_embeds is None:
        raise ValueError("prompt_embeds: guidance needs negative_prompt_embeds too")
    if negative_prompt_embeds is not None and len(negative_prompt_embeds.content) != count:
        raise ValueError(
            f"negative_prompt_embeds: {len(negative_prompt_embeds.content)} given for "
            f"{count} prompts"
        )
    return count
