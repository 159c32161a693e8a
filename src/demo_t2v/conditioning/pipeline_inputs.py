"""Input validation for `DemoPipeline`."""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterable, Sequence
from typing import Any

from demo_t2v.conditioning.motion_text import MotionPrompts, split_motion_prompts
from demo_t2v.core.messages import suggest_name
from demo_t2v.models.text import TextEmbeddings


def as_list(prompt: str | Sequence[str]) -> list[str]:
    """Convert a prompt or a sequence of prompts to a list."""
    return [prompt] if isinstance(prompt, str) else list(prompt)


def value_or_default(value: Any, default: Any) -> Any:
    """Return `value`, or `default` if `value` is None."""
    return default if value is None else value


def add_kwargs_parameter(signature: inspect.Signature) -> inspect.Signature:
    """Add `**options` to a signature.

    Inference servers silently drop request fields that the pipeline's signature does not list. With
    `**options` in the signature, unknown fields are passed on instead, so that `check_arguments`
    can reject them with an error.
    """
    options = inspect.Parameter("options", inspect.Parameter.VAR_KEYWORD)
    return signature.replace(parameters=[*signature.parameters.values(), options])


def check_arguments(names: Iterable[str], signature: inspect.Signature) -> None:
    """Raise TypeError if any name is not a parameter of `signature`."""
    known = [name for name in signature.parameters if name != "self"]
    for name in names:
        if name not in known:
            raise TypeError(
                f"The pipeline got an unexpected argument `{name}`; {suggest_name(name, known)}"
            )


def check_choices(name: str, values: Sequence[str], choices: list[str]) -> None:
    """Raise ValueError if any value is not in `choices`."""
    for value in values:
        if value not in choices:
            raise ValueError(f"`{name}` must be one of {choices}, but got {value!r}.")


def check_positive_counts(**counts: int) -> None:
    """Raise ValueError if any count is less than 1."""
    for name, value in counts.items():
        if value < 1:
            raise ValueError(f"`{name}` must be at least 1, but got {value}.")


def check_finite(**numbers: float) -> None:
    """Raise ValueError if any value is NaN or infinite."""
    for name, value in numbers.items():
        if not math.isfinite(value):
            raise ValueError(f"`{name}` must be finite, but got {value}.")


def check_length(count: int, name: str, values: Any, what: str = "prompts") -> None:
    """Raise ValueError if `values` is a list or tuple whose length is not `count`."""
    if isinstance(values, list | tuple) and len(values) != count:
        raise ValueError(f"`{name}` has length {len(values)}, but the number of {what} is {count}.")


def check_generator(generator: Any, num_videos: int) -> None:
    """Raise ValueError if `generator` is an integer seed or a list of the wrong length."""
    if isinstance(generator, int):
        example = f"torch.Generator().manual_seed({generator})"
        raise ValueError(f"`generator` must be a torch.Generator, not an integer. Use {example}.")
    check_length(num_videos, "generator", generator, "videos")


def check_embeds(name: str, states: TextEmbeddings | None, num_frames: int) -> None:
    """Raise ValueError if per-frame embeddings were encoded for a different number of frames."""
    encoded_frames = (
        states.eot_index.shape[1] if states is not None and states.is_per_frame else num_frames
    )
    if encoded_frames != num_frames:
        raise ValueError(
            f"`{name}` was encoded for {encoded_frames} frames, but `num_frames` is {num_frames}. "
            "Pass the same `num_frames` to `encode_prompt`."
        )


def count_prompts(
    prompt: str | Sequence[str] | None,
    motion_prompt: MotionPrompts | None,
    negative_prompt: str | Sequence[str] | None,
    prompt_embeds: TextEmbeddings | None,
    negative_prompt_embeds: TextEmbeddings | None,
    guided: bool,
) -> int:
    """Validate the text prompts or prompt embeddings and return the number of prompts.

    Raises:
        ValueError: If there is no prompt, if the prompt lists differ in length, or if text and
            embeddings are mixed.
    """
    if prompt_embeds is None:
        prompts = [] if prompt is None else as_list(prompt)
        if not prompts:
            raise ValueError("Provide either `prompt` or `prompt_embeds`.")
        if negative_prompt_embeds is not None:
            raise ValueError("`negative_prompt_embeds` can only be used with `prompt_embeds`.")
        if motion_prompt is not None:
            motions = split_motion_prompts(motion_prompt, len(prompts))
            check_length(len(prompts), "motion_prompt", motions)
        if negative_prompt is not None and not isinstance(negative_prompt, str):
            check_length(len(prompts), "negative_prompt", as_list(negative_prompt))
        return len(prompts)
    if prompt is not None or motion_prompt is not None or negative_prompt:
        raise ValueError(
            "`prompt_embeds` cannot be combined with `prompt`, `motion_prompt` or "
            "`negative_prompt`."
        )
    count = len(prompt_embeds.content)
    if guided and negative_prompt_embeds is None:
        raise ValueError(
            "`negative_prompt_embeds` must be passed along with `prompt_embeds` when guidance is "
            "enabled."
        )
    if negative_prompt_embeds is not None and len(negative_prompt_embeds.content) != count:
        raise ValueError(
            f"`negative_prompt_embeds` has length {len(negative_prompt_embeds.content)}, but the "
            f"number of prompts is {count}."
        )
    return count
