"""Describe the web UI's form for a model, and turn its values into a request."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import reduce
from pathlib import Path
from typing import Any, Final, get_args

from demo_t2v.conditioning.motion_text import parse_motion_prompt
from demo_t2v.conditioning.speed import SpeedCalibration, parse_speed
from demo_t2v.conditioning.timeline import MotionPrompt, Timeline
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import (
    PRESETS,
    CacheName,
    PresetName,
    get_label,
)
from demo_t2v.core.errors import MotionPromptError
from demo_t2v.core.limits import MAX_MOTION_CHARS, MAX_PROMPT_CHARS
from demo_t2v.core.messages import warn_once
from demo_t2v.data.video.images import read_image_size
from demo_t2v.inference.input_images import fit_size_to_aspect
from demo_t2v.web.fields import (
    NO_IMAGE_INPUT,
    RANDOM_SEED,
    ChoiceField,
    Field,
    ImageField,
    IntervalField,
    NumberField,
    RequestError,
    SeedField,
)
from demo_t2v.web.request import (
    ADVANCED_FIELDS,
    BASIC_FIELDS,
    BRANCH_GUIDANCE_FIELDS,
    MAX_GRID_SIZE,
    MAX_VIDEOS,
    MOTION_TABS,
    TABS,
    GenerationRequest,
    Tab,
    get_option_key,
)
from demo_t2v.weights.model import ModelInfo, VideoPipeline, get_model_info

_MARKUP: Final = re.compile(r"<\s*[a-z/!?]", re.IGNORECASE)
_UNPRINTABLE: Final = re.compile("[\x00-\x09\x0b-\x1f\x7f\ud800-\udfff]")
_INHERITED_CONTROLS: Final = (
    *BRANCH_GUIDANCE_FIELDS,
    *("bypass_guidance_scale", "motion_crossfade", "speed"),
)
"""The motion controls that come from the session's config if a request omits them."""
SAMPLING_FIELDS: Final = ("num_inference_steps", "scheduler", "guidance_interval")
"""The fields that a preset controls."""


@dataclass(frozen=True)
class FormSpec:
    """Describes the web UI form for one model: its fields, presets and available tabs."""

    fields: Mapping[str, Field]
    """The fields by option name: `BASIC_FIELDS`, `ADVANCED_FIELDS`, then the motion controls."""
    presets: Mapping[PresetName, tuple[Any, ...]]
    """The `SAMPLING_FIELDS` values of each preset. Empty for models that do not use CFG."""
    tabs: Collection[Tab] = TABS
    """The tabs that the model supports."""
    hidden: Collection[str] = ()
    """Names of the fields that do not apply to the model."""
    frames_per_latent: int = 1
    configured: Collection[str] = ()
    """The motion controls that the config changes. A request includes them even if untouched."""

    @classmethod
    def from_pipeline(cls, pipeline: VideoPipeline, config: InferenceConfig) -> FormSpec:
        """Build the form for a pipeline.

        The form allows videos of up to twice the model's default length and resolution.

        The steps, size, frames and guidance scale start at the model's defaults. The other initial
        values come from `config`, if it sets them.
        """
        model = get_model_info(pipeline)
        defaults, latent, explicit = (
            model.defaults,
            model.frames_per_latent,
            config.model_fields_set,
        )
        interval = config.guidance_interval or defaults.guidance_interval
        strength = config.motion_strength
        fields: dict[str, Field] = {
            "seed": SeedField(0, 2**53 - 1, config.seed if "seed" in explicit else RANDOM_SEED),
            "repeat_times": NumberField(1, MAX_VIDEOS, config.infer_dataset.repeat_times),
            "num_inference_steps": NumberField(1, max(100, 2 * defaults.steps), defaults.steps),
            "num_frames": NumberField(1 + latent, 2 * defaults.frames, defaults.frames, latent),
            "width": _build_size_field(defaults.width or defaults.side, model.size_multiple),
            "height": _build_size_field(defaults.side, model.size_multiple),
            "fps": NumberField(1, 30, config.fps if "fps" in explicit else defaults.fps),
            "guidance_scale": NumberField(1, 20, defaults.guidance, 0.5),
            "image": ImageField(model.needs_image),
            "scheduler": ChoiceField(tuple(model.schedulers), config.scheduler, "model default"),
            "flow_shift": NumberField(0, 20, config.flow_shift or 0, 0.5),
            "guidance_interval": IntervalField(interval),
            "cache": ChoiceField(get_args(CacheName), config.cache, "none"),
            "cache_interval": NumberField(1, max(8, config.cache_interval), config.cache_interval),
            "motion_strength": NumberField(0, max(3, strength), strength, 0.1),
            "motion_crossfade": NumberField(0, defaults.frames // 2, config.motion_crossfade),
            "content_guidance_scale": NumberField(0, 20, defaults.guidance, 0.5),
            "motion_guidance_scale": NumberField(0, 20, defaults.guidance, 0.5),
            "bypass_guidance_scale": NumberField(0, 5, config.bypass_guidance_scale, 0.1),
        }
        for name in BRANCH_GUIDANCE_FIELDS:
            if (scale := getattr(config, name)) is not None:
                fields[name] = NumberField(0, max(20, scale), scale, 0.5)
        if pipeline.speed_calibration is not None:
            fields["speed"] = _build_speed_field(pipeline.speed_calibration, config.speed)
        has_presets = defaults.guidance > 1 and "preset" not in model.unsupported_options
        return cls(
            fields,
            presets={name: _resolve_preset(model, name) for name in PRESETS if has_presets},
            tabs=_get_supported_tabs(model),
            hidden=[*model.unsupported_options, *([] if model.accepts_image else ["image"])],
            frames_per_latent=latent,
            configured=[
                name
                for name in ("motion_strength", *_INHERITED_CONTROLS)
                if getattr(config, name) != InferenceConfig.model_fields[name].default
            ],
        )

    @property
    def motion_control_names(self) -> list[str]:
        """The names of the fields that appear only in the Motion control tab."""
        return [name for name in self.fields if name not in (*BASIC_FIELDS, *ADVANCED_FIELDS)]

    def get_initial_values(self, **others: Any) -> list[Any]:
        """Return the initial form values of all fields, with the overrides in `others` applied.

        Overriding `guidance_scale` also overrides the fields in `BRANCH_GUIDANCE_FIELDS`.
        """
        if "guidance_scale" in others:
            others = dict.fromkeys(BRANCH_GUIDANCE_FIELDS, others["guidance_scale"]) | others
        return [
            field.to_form_value(others.get(name, field.start))
            for name, field in self.fields.items()
        ]

    def to_form_values(self, request: GenerationRequest) -> tuple[Any, ...]:
        """Convert a request back to the form values that `read_form` accepts."""
        return (request.prompt, request.motion_prompt, *self.get_initial_values(**request.options))

    def compute_video_size(self, image: str) -> list[int]:
        """Compute the video width and height for an input image, as `generate --image` does."""
        width, height = (self.fields[name] for name in ("width", "height"))
        assert isinstance(width, NumberField)
        size = read_image_size(Path(image))
        dimensions = fit_size_to_aspect(
            size[0] / size[1], int(width.start * height.start), int(width.step)
        )
        return [min(dimension, int(width.high)) for dimension in reversed(dimensions)]

    def get_preset_values(self, preset: PresetName) -> list[Any]:
        """Return the form values of the `SAMPLING_FIELDS` fields for a preset."""
        values = zip(SAMPLING_FIELDS, self.presets[preset], strict=True)
        return [self.fields[name].to_form_value(value) for name, value in values]

    def find_preset(self, *values: Any) -> PresetName | None:
        """Return the preset whose `SAMPLING_FIELDS` fields have the given values, or None."""
        return next(
            (name for name in self.presets if self.get_preset_values(name) == [*values]), None
        )

    def find_request_preset(self, request: GenerationRequest) -> PresetName | None:
        """Return the preset that matches a request, if any."""
        values = dict(zip(self.fields, self.to_form_values(request)[2:], strict=True))
        return self.find_preset(*(values[name] for name in SAMPLING_FIELDS))

    def read_form(
        self,
        tab: Tab,
        prompt: Any,
        motion_prompt: Any,
        *others: Any,
        motion_words: Collection[str] = (),
        notify: Callable[[str], object] = warn_once,
    ) -> GenerationRequest:
        """Validate the form values and build a request.

        Args:
            tab: The tab from which the form was submitted. The motion controls apply only to
                `MOTION_TABS`; other tabs use the configured values. The number of videos applies
                only to `generate`. The request's `notes` name the values that the tab ignores.
            prompt: The prompt. For `grid`, up to `MAX_GRID_SIZE` prompts, one per line.
            motion_prompt: The motion prompt for `MOTION_TABS`, or one per line for `grid`.
            *others: The values of `fields`, in order.
            motion_words: Names of the loaded motion tokens, which motion prompts may reference as
                `<name>`. Any other name in angle brackets is rejected.
            notify: Receives warnings about the motion prompt.

        Raises:
            RequestError: If a value is invalid.
        """
        values = {
            name: field.check(get_label(get_option_key(name)), value)
            for (name, field), value in zip(self.fields.items(), others, strict=True)
        }
        if values["image"] is not None and "image" in self.hidden:
            raise RequestError(NO_IMAGE_INPUT)
        notes = tuple(self._describe_ignored_values(tab, motion_prompt, values))
        if tab != "generate":
            values["repeat_times"] = 1
        optional = (
            (*ADVANCED_FIELDS, *self.motion_control_names)
            if tab in MOTION_TABS
            else ADVANCED_FIELDS
        )
        if BRANCH_GUIDANCE_FIELDS[0] in self.hidden:  # a hidden slider may hold a stale value
            values |= dict.fromkeys(BRANCH_GUIDANCE_FIELDS, values["guidance_scale"])
        initial = {name: field.start for name, field in self.fields.items()}
        initial |= dict.fromkeys(BRANCH_GUIDANCE_FIELDS, values["guidance_scale"])
        options = {name: values[name] for name in BASIC_FIELDS} | {
            name: values[name]
            for name in optional
            if values[name] != initial[name] or name in self.configured
        }
        if tab != "compare" and "motion_strength" in self.configured:
            options.setdefault("motion_strength", initial["motion_strength"])
        motion = ""
        if tab == "grid":
            content = _parse_prompt_lines("content prompt", prompt)
            motion = _parse_prompt_lines("motion prompt", motion_prompt, motion_words)
        else:
            content = _validate_text("prompt", prompt)
            if not content:
                raise RequestError("Enter a prompt or select an example.")
        if tab in MOTION_TABS:
            motion = _validate_text("motion prompt", motion_prompt, motion_words)
        for number, text in enumerate(motion.splitlines() if tab == "grid" else [motion], start=1):
            try:
                motion_prompt = parse_motion_prompt(
                    text,
                    options["fps"],
                    options["num_frames"],
                    None if tab == "grid" else content,
                    notify,
                )
                self._check_timeline(motion_prompt, options)
            except MotionPromptError as error:
                prefix = f"Motion prompt {number}: " if tab == "grid" else ""
                raise RequestError(f"{prefix}{error}") from None
        return GenerationRequest(tab, content, motion, options, notes=notes)

    def _describe_ignored_values(
        self, tab: Tab, motion_prompt: Any, values: Mapping[str, Any]
    ) -> Iterator[str]:
        """Describe the values that the user has entered but that `tab` cannot honor."""
        ignored = [get_label(name) for name in self._list_changed_controls(values)]
        if tab != "grid" and str(motion_prompt or "").strip():
            ignored.insert(0, "Motion prompt")
        if ignored and tab not in MOTION_TABS:
            yield f"This tab ignores your Motion control settings: {', '.join(ignored)}."
        if tab != "generate" and values["repeat_times"] > 1:
            yield "The number of videos applies only to the Generate tab."
        if tab == "attention" and values["motion_strength"] == 0:
            yield "A motion strength of 0 disables the motion branch, so there are no maps to show."
        elif tab == "attention" and values["cache"]:
            yield "The explain command uses no cache. To get the same maps, set Cache to none."

    def _list_changed_controls(self, values: Mapping[str, Any]) -> Iterator[str]:
        """Yield the visible motion controls whose values differ from the session's config."""
        for name in self.motion_control_names:
            follows_guidance = name in BRANCH_GUIDANCE_FIELDS and name not in self.configured
            initial = values["guidance_scale"] if follows_guidance else self.fields[name].start
            if name not in self.hidden and values[name] != initial:
                yield name

    def _check_timeline(self, motion: MotionPrompt, options: Mapping[str, Any]) -> None:
        """Raise MotionPromptError if a timeline does not fit within the requested video length."""
        if isinstance(motion, Timeline):
            latents = (options["num_frames"] - 1) // self.frames_per_latent + 1
            crossfade = options.get("motion_crossfade", 0.0)
            motion.compute_latent_weights(latents, self.frames_per_latent, crossfade)


def _get_supported_tabs(model: ModelInfo) -> Collection[Tab]:
    """Return the tabs that a model supports.

    Some tabs are available only if the model accepts motion prompts or has a motion branch.
    """
    if not model.has_motion:
        return TABS[:1]
    return (
        ("generate", "decompose", "grid")
        if "motion_strength" in model.unsupported_options
        else TABS
    )


def _resolve_preset(model: ModelInfo, preset: PresetName) -> tuple[Any, ...]:
    """Return the values that a preset assigns to the `SAMPLING_FIELDS` fields for this model."""
    config = model.resolve_config(InferenceConfig(preset=preset))
    return tuple(getattr(config, name) for name in SAMPLING_FIELDS)


def _build_size_field(size: int, step: int) -> NumberField:
    """Build a width or height field with the default `size`."""
    return NumberField(min(2 * step, size), 2 * size, size, step)


def _build_speed_field(calibration: SpeedCalibration, speed: str | None) -> NumberField:
    """Build the speed field, whose value is a multiple of the normal speed."""
    low = math.ceil(calibration.factors[0] * 20) / 20
    high = math.floor(calibration.factors[-1] * 20) / 20
    factor, unit = parse_speed(speed) if speed and speed.endswith("x") else (1.0, "x")
    start = factor if unit == "x" else 1.0
    return NumberField(min(low, start), max(high, start), start, step=0.05)


def _parse_prompt_lines(name: str, text: Any, motion_words: Collection[str] | None = None) -> str:
    """Split `text` into one prompt per non-empty line, and validate the prompts.

    There must be between 1 and `MAX_GRID_SIZE` prompts.
    """
    lines = [line for line in str(text or "").splitlines() if line.strip()]
    if not 1 <= len(lines) <= MAX_GRID_SIZE:
        raise RequestError(
            f"Enter 1 to {MAX_GRID_SIZE} {name}s, one per line. You entered {len(lines)}."
        )
    return "\n".join(
        _validate_text(f"{name} {number}", line, motion_words)
        for number, line in enumerate(lines, start=1)
    )


def _validate_text(name: str, text: Any, motion_words: Collection[str] | None = None) -> str:
    """Normalize whitespace and reject overlong text, control characters and unknown motion tokens.

    For a content prompt, pass `motion_words=None`. The lines of a content prompt are joined into a
    single line, whereas a motion prompt keeps its line breaks.
    """
    lines = [" ".join(line.split()) for line in str(text or "").splitlines()]
    separator, max_length = (
        (" ", MAX_PROMPT_CHARS) if motion_words is None else ("\n", MAX_MOTION_CHARS)
    )
    cleaned = separator.join(filter(None, lines))
    if len(cleaned) > max_length:
        raise RequestError(f"The {name} is longer than {max_length} characters. Shorten it.")
    if _UNPRINTABLE.search(cleaned):
        raise RequestError(f"The {name} contains unprintable characters. Remove them.")
    without_tokens = reduce(
        lambda rest, word: rest.replace(f"<{word}>", ""), motion_words or (), cleaned
    )
    if _MARKUP.search(without_tokens):
        raise RequestError(f"The {name} contains an HTML-like tag. Remove the < and > characters.")
    return cleaned
