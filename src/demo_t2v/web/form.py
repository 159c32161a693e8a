"""Describe the web UI's form for a model, and turn its values into a request."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from pathlib import Path
from typing import Any, Final, get_args

from demo_t2v.conditioning.motion_text import parse_motion_prompt
from demo_t2v.conditioning.speed import SpeedCalibration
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
from demo_t2v.data.video.images import read_image_size
from demo_t2v.inference.input_images import fit_size_to_aspect
from demo_t2v.web.fields import (
    NO_IMAGE_INPUT,
    ChoiceField,
    Field,
    ImageField,
    IntervalField,
    NumberField,
    RequestError,
    SeedField,
    SpeedField,
)
from demo_t2v.web.request import (
    ADVANCED_FIELDS,
    BASIC_FIELDS,
    BRANCH_GUIDANCE_FIELDS,
    MAX_GRID_SIZE,
    MAX_VIDEOS,
    MOTION_TABS,
    TABS,
    FormValues,
    GenerationRequest,
    Tab,
    get_option_key,
)
from demo_t2v.weights.checkpoint_defaults import CheckpointDefaults
from demo_t2v.weights.model import ModelInfo, VideoPipeline, get_model_info

_MARKUP: Final = re.compile(r"<\s*[a-z/!?]", re.IGNORECASE)
_UNPRINTABLE: Final = re.compile("[\x00-\x09\x0b-\x1f\x7f\ud800-\udfff]")
_INHERITED_CONTROLS: Final = (
    *BRANCH_GUIDANCE_FIELDS,
    *("bypass_guidance_scale", "motion_crossfade", "speed"),
)
"""The motion controls that come from the session's config if a request omits them."""
_SAMPLING_FIELDS: Final = ("num_inference_steps", "scheduler", "guidance_interval")
"""The fields whose defaults depend on the preset."""


@dataclass(frozen=True)
class FormSpec:
    """Describes the web UI form for one model: its fields, presets and available tabs."""

    fields: Mapping[str, Field]
    """The fields by name: `preset`, `BASIC_FIELDS`, `ADVANCED_FIELDS`, then the motion controls."""
    presets: Mapping[PresetName, tuple[Any, ...]]
    """The `_SAMPLING_FIELDS` values of each preset. Empty for models that do not use CFG."""
    tabs: Collection[Tab] = TABS
    """The tabs that the model supports."""
    hidden: Collection[str] = ()
    """Names of the fields that do not apply to the model."""
    frames_per_latent: int = 1
    configured: Collection[str] = ()
    """The motion controls that the config changes. A request includes them even if untouched."""

    @classmethod
    def from_pipeline(
        cls,
        pipeline: VideoPipeline,
        config: InferenceConfig,
        has_adverbs: bool = False,
        checkpoint_defaults: CheckpointDefaults | None = None,
    ) -> FormSpec:
        """Build the form for a pipeline.

        The form allows videos of up to twice the model's default length and resolution.

        The steps, size, frames and guidance scale default to the model's values. The other
        defaults come from `config`, if it sets them. `has_adverbs` says whether the model was
        trained on "slowly" and "quickly". `checkpoint_defaults` is that of its `ModelInfo`.
        """
        model = replace(get_model_info(pipeline), checkpoint_defaults=checkpoint_defaults)
        defaults, latent, explicit = (
            model.defaults,
            model.frames_per_latent,
            config.model_fields_set,
        )
        interval = config.guidance_interval or defaults.guidance_interval
        strength = config.motion_strength
        fields: dict[str, Field] = {
            "preset": ChoiceField(tuple(PRESETS), None, "balanced"),
            "seed": SeedField(0, 2**53 - 1, config.seed if "seed" in explicit else None),
            "repeat_times": NumberField(1, MAX_VIDEOS, config.infer_dataset.repeat_times),
            "num_inference_steps": NumberField(1, max(100, 2 * defaults.steps), defaults.steps),
            "num_frames": NumberField(1 + latent, 2 * defaults.frames, defaults.frames, latent),
            "width": _build_size_field(defaults.width or defaults.side, model.size_multiple),
            "height": _build_size_field(defaults.side, model.size_multiple),
            "fps": NumberField(1, 30, config.fps if "fps" in explicit else defaults.fps),
            "guidance_scale": NumberField(1, 20, defaults.guidance, None),
            "image": ImageField(model.needs_image),
            "scheduler": ChoiceField(tuple(model.schedulers), config.scheduler, "default"),
            "flow_shift": NumberField(0.1, 20, config.flow_shift, None),
            "guidance_interval": IntervalField(interval),
            "cache": ChoiceField(get_args(CacheName), config.cache, "none"),
            "cache_interval": NumberField(1, max(8, config.cache_interval), config.cache_interval),
            "motion_strength": NumberField(0, max(3, strength), strength, None),
            "motion_crossfade": NumberField(0, defaults.frames // 2, config.motion_crossfade),
        }
        for name in BRANCH_GUIDANCE_FIELDS:
            scale = getattr(config, name)
            fields[name] = NumberField(0, max(20, scale or 0), scale, None, "same as Guidance")
        fields["bypass_guidance_scale"] = NumberField(0, 5, config.bypass_guidance_scale, None)
        if (calibration := pipeline.speed_calibration) is not None or has_adverbs:
            factors = _build_factor_field(calibration) if calibration else None
            fields["speed"] = SpeedField(config.speed, factors)
        has_presets = defaults.guidance > 1 and "preset" not in model.unsupported_options
        is_offered = {"image": model.accepts_image, "preset": has_presets}
        return cls(
            fields,
            presets={name: _resolve_preset(model, name) for name in PRESETS if has_presets},
            tabs=_get_supported_tabs(model),
            hidden=[
                *model.unsupported_options,
                *(name for name, is_on in is_offered.items() if not is_on),
            ],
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
        return [
            name for name in self.fields if name not in ("preset", *BASIC_FIELDS, *ADVANCED_FIELDS)
        ]

    def locate_field(self, tab: Tab, name: str) -> str:
        """Return a field's label for a message in `tab`, with the field's own tab if it differs."""
        label = get_label(get_option_key(name))
        is_elsewhere = tab == "attention" and name in self.motion_control_names
        return f"{label} in the Motion control tab" if is_elsewhere else label

    def get_initial_values(self, **options: Any) -> list[Any]:
        """Return the form values of all fields, of which only the given `options` are set."""
        return [
            field.to_form_value(options[name]) if name in options else field.initial
            for name, field in self.fields.items()
        ]

    def get_defaults(self, preset: Any = None) -> dict[str, Any]:
        """Return the value that each unset field has with a preset."""
        defaults = {name: field.start for name, field in self.fields.items()}
        if preset != "balanced" and preset in self.presets:
            defaults |= zip(_SAMPLING_FIELDS, self.presets[preset], strict=True)
        return defaults

    def unset_hidden(self, values: Sequence[Any]) -> list[Any]:
        """Unset the hidden fields, which may hold a value for another model."""
        return [
            field.initial if name in self.hidden and name != "image" else value
            for (name, field), value in zip(self.fields.items(), values, strict=True)
        ]

    def read_form(
        self,
        tab: Tab,
        prompt: Any,
        motion_prompt: Any,
        *others: Any,
        motion_words: Collection[str] = (),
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

        Raises:
            RequestError: If a value is invalid.
        """
        typed = dict(zip(self.fields, self.unset_hidden(others), strict=True))
        ignored = [name for name in self._list_ignored_fields(tab) if self._is_set(name, typed)]
        values = self._read_values(tab, typed | dict.fromkeys(ignored, ""))
        typed["seed"] = self.fields["seed"].to_form_value(values["seed"])
        form = FormValues(prompt, motion_prompt, typed)
        notes = [*_describe_ignored_values(tab, motion_prompt, ignored, values)]
        if tab != "generate":
            values["repeat_times"] = 1
        optional = (
            (*ADVANCED_FIELDS, *self.motion_control_names)
            if tab in MOTION_TABS
            else ADVANCED_FIELDS
        )
        initial = {name: field.start for name, field in self.fields.items()}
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
                    notes.append,
                )
                self.check_timeline(motion_prompt, options)
            except MotionPromptError as error:
                prefix = f"Motion prompt {number}: " if tab == "grid" else ""
                raise RequestError(f"{prefix}{error}") from None
        return GenerationRequest(tab, content, motion, options, notes=tuple(notes), form=form)

    def _list_ignored_fields(self, tab: Tab) -> list[str]:
        controls = [] if tab in MOTION_TABS else self.motion_control_names
        return controls if tab == "generate" else [*controls, "repeat_times"]

    def _is_set(self, name: str, typed: Mapping[str, Any]) -> bool:
        """Return True if a field holds anything but its default, even an invalid value."""
        try:
            return bool(self.fields[name].check(name, typed[name]) != self.fields[name].start)
        except RequestError:
            return True

    def _read_values(self, tab: Tab, typed: Mapping[str, Any]) -> dict[str, Any]:
        """Validate the fields, and give the unset ones their defaults."""
        values = {}
        for name, field in self.fields.items():
            values[name] = field.check(self.locate_field(tab, name), typed[name])
        defaults = self.get_defaults(values["preset"])
        if values["image"] is not None:
            if "image" in self.hidden:
                raise RequestError(NO_IMAGE_INPUT)
            if _is_empty(typed["width"]) and _is_empty(typed["height"]):
                values["width"], values["height"] = self._fit_size_to_image(values["image"])
        if values["preset"]:
            for name in _SAMPLING_FIELDS:
                if _is_empty(typed[name]) or values[name] is None:
                    values[name] = defaults[name]
        return values

    def _fit_size_to_image(self, image: str) -> list[int]:
        """Compute the video width and height for an input image, as `generate --image` does."""
        width = self.fields["width"]
        assert isinstance(width, NumberField)
        size = read_image_size(Path(image))
        pixels = self.fields["width"].start * self.fields["height"].start
        dimensions = fit_size_to_aspect(size[0] / size[1], pixels, width.step or 1)
        return [min(dimension, int(width.high)) for dimension in reversed(dimensions)]

    def check_timeline(self, motion: MotionPrompt, options: Mapping[str, Any]) -> None:
        """Raise MotionPromptError if a timeline does not fit within the requested video length."""
        if isinstance(motion, Timeline):
            latents = (options["num_frames"] - 1) // self.frames_per_latent + 1
            crossfade = options.get("motion_crossfade", 0.0)
            motion.compute_latent_weights(latents, self.frames_per_latent, crossfade)


def _describe_ignored_values(
    tab: Tab, motion_prompt: Any, ignored: Sequence[str], values: Mapping[str, Any]
) -> Iterator[str]:
    """Describe what the user has entered but `tab` cannot honor, such as the `ignored` fields."""
    controls = [get_label(name) for name in ignored if name != "repeat_times"]
    if tab not in (*MOTION_TABS, "grid") and not _is_empty(motion_prompt):
        controls.insert(0, "Motion prompt")
    if controls:
        yield f"This tab ignores your Motion control settings: {', '.join(controls)}."
    if "repeat_times" in ignored:
        yield "The number of videos applies only to the Generate tab."
    if tab == "attention" and values["motion_strength"] == 0:
        yield "A motion strength of 0 disables the motion branch, so there are no maps to show."
    elif tab == "attention" and values["cache"]:
        yield "The explain command uses no step cache. For the same maps, set Step cache to none."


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
    """Return the values that a preset assigns to the `_SAMPLING_FIELDS` fields for this model."""
    config = model.resolve_config(InferenceConfig(preset=preset))
    return tuple(getattr(config, name) for name in _SAMPLING_FIELDS)


def _build_size_field(size: int, step: int) -> NumberField:
    """Build a width or height field with the default `size`."""
    return NumberField(min(2 * step, size), 2 * size, size, step)


def _build_factor_field(calibration: SpeedCalibration) -> NumberField:
    """Build the field for the multiples of the normal speed that a calibration covers."""
    low = math.ceil(calibration.factors[0] * 20) / 20
    high = math.floor(calibration.factors[-1] * 20) / 20
    return NumberField(low, high, None, None)


def _is_empty(value: Any) -> bool:
    return value is None or not str(value).strip()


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
