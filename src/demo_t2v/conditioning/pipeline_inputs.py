"""Input validation for `DemoPipeline`."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import wraps
from typing import Any, Final, ParamSpec, TypeVar

from demo_t2v.conditioning.motion_text import MotionPrompts, split_motion_prompts
from demo_t2v.conditioning.timeline import Timeline
from demo_t2v.core.messages import suggest_name, warn_once
from demo_t2v.models.text import TextEmbeddings

GUIDANCE_OPTION: Final = "`guidance_scale` (--guidance)"
"""The name of the guidance scale in warnings that both Python and CLI users see."""
P = ParamSpec("P")
R = TypeVar("R")

_ALTERNATIVES: Final = {
    "attention_kwargs": "cross_attention_kwargs",
    "callback": "callback_on_step_end",
    "callback_steps": "callback_on_step_end",
    "cross_attention_kwargs": "attention_kwargs",
    "do_classifier_free_guidance": "negative_prompt",
    "frame_rate": "fps",
    "joint_attention_kwargs": "cross_attention_kwargs",
    "lora_scale": "cross_attention_kwargs",
    "num_steps": "num_inference_steps",
    "prompt_2": "motion_prompt",
    "seed": "generator",
    "sigmas": "timesteps",
    "steps": "num_inference_steps",
    "video_length": "num_frames",
}
"""Maps the arguments of other diffusers pipelines to the arguments that serve the same purpose."""
_FIXED_ARGUMENTS: Final = ("clip_skip", "device", "dtype", "max_sequence_length")
"""Arguments of other diffusers pipelines whose values the loaded model determines."""


def as_list(prompt: str | Sequence[str]) -> list[str]:
    """Convert a prompt or a sequence of prompts to a list."""
    return [prompt] if isinstance(prompt, str) else list(prompt)


def check_prompt_type(prompt: object) -> None:
    """Raise ValueError if `prompt` is a dict or a timeline."""
    items = prompt if isinstance(prompt, list | tuple) else [prompt]
    if any(isinstance(item, Mapping | Timeline) for item in items):
        raise ValueError(
            "`prompt` cannot be a dict or a timeline. Pass a string as `prompt`, and pass a "
            "timeline as `motion_prompt`."
        )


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
        if name in known:
            continue
        if _ALTERNATIVES.get(name) in known:
            hint = f"use `{_ALTERNATIVES[name]}` instead."
        elif name == "guidance_rescale":
            hint = "remove it, because this pipeline does not rescale the guidance."
        elif name in _FIXED_ARGUMENTS:
            hint = "remove it, because the loaded model determines its value."
        else:
            hint = suggest_name(name, known)
        raise TypeError(f"The pipeline got an unexpected argument `{name}`; {hint}")


def suggest_arguments(method: Callable[P, R]) -> Callable[P, R]:
    """Make a method answer an unknown keyword argument with the closest supported one."""
    signature = inspect.signature(method)

    @wraps(method)
    def checked(*args: P.args, **options: P.kwargs) -> R:
        check_arguments(options, signature)
        return method(*args, **options)

    return checked


def read_lora_scale(cross_attention_kwargs: Mapping[str, Any] | None) -> float:
    """Return the LoRA scale in `cross_attention_kwargs`. Raises ValueError for any other key."""
    others = dict(cross_attention_kwargs or {})
    scale = float(value_or_default(others.pop("scale", None), 1.0))
    if others:
        raise ValueError(
            f"`cross_attention_kwargs` supports only `scale`, the LoRA scale, but got {[*others]}."
        )
    check_finite(scale=scale)
    return scale


def warn_about_unused_negatives(
    negatives: Iterable[str | None],
    default: str,
    notify: Callable[[str], object] = warn_once,
    guidance_option: str = GUIDANCE_OPTION,
) -> None:
    """Warn if a call without CFG has a negative prompt other than the model's default."""
    if any(negative and negative != default for negative in negatives):
        notify(
            "The negative prompt has no effect without classifier-free guidance (CFG). Remove it, "
            f"or set {guidance_option} above 1."
        )


def check_callback_tensors(names: Sequence[str], choices: list[str]) -> None:
    """Raise ValueError if a callback requests a tensor that is not in `choices`."""
    if "prompt_embeds" in names and "prompt_embeds" not in choices:  # as CFG cutoff callbacks do
        raise ValueError(
            f"`callback_on_step_end_tensor_inputs` must be one of {choices}, but got "
            "'prompt_embeds'. To end CFG early, pass `guidance_interval`, or set "
            "`pipe._guidance_scale = 1` in the callback."
        )
    check_choices("callback_on_step_end_tensor_inputs", names, choices)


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
    """Raise ValueError unless `states` came from `encode_prompt` and fits the number of frames."""
    if not isinstance(states, TextEmbeddings | None):
        raise ValueError(
            f"`{name}` must be a TextEmbeddings object, but got {type(states).__name__}. Create it "
            "with `encode_prompt`."
        )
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
        check_prompt_type(prompt)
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
