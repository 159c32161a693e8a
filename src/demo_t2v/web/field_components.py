"""The Gradio component of each form field, and the texts that show its range and default."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import gradio as gr

from demo_t2v.config.inference import get_inference_options, get_label
from demo_t2v.core.limits import MAX_FIELD_CHARS
from demo_t2v.inference.synthetic.default_model import FALLBACK_MODEL
from demo_t2v.web.fields import ChoiceField, ImageField, SpeedField
from demo_t2v.web.form import FormSpec
from demo_t2v.web.request import get_option_key
from demo_t2v.web.routing import AUTO
from demo_t2v.web.session import GenerationSession

_HELP: Final = {
    **dict.fromkeys(("width", "height"), "Models work best at their default size."),
    "preset": "Fast halves the default steps, and Best doubles them. Values that you set stay.",
    "guidance_interval": "Noise levels at which CFG is applied.",
    "guidance_scale": "Classifier-free guidance (CFG) scale; 1 is off.",
    "speed": "How fast the subject moves.",
    "flow_shift": "Higher values spend more steps at high noise.",
}
"""Help texts that the form shows for certain options instead of their CLI help."""


def create_field(name: str, limits: FormSpec, labels: Mapping[str, Any]) -> Any:
    """Create the component for an option. `labels` comes from `describe_fields`."""
    field = limits.fields[name]
    kwargs = {"value": field.initial, "label": get_label(get_option_key(name)), **labels}
    match field:
        case ImageField():
            sources: Any = ["upload", "clipboard"]  # no webcam
            kwargs["visible"] = name not in limits.hidden
            return gr.Image(type="filepath", image_mode=None, sources=sources, height=200, **kwargs)
        case ChoiceField() if name == "preset":
            return gr.Radio([(choice.capitalize(), choice) for choice in field.choices], **kwargs)
        case ChoiceField():
            return gr.Dropdown(list(field.choices), min_width=220, **kwargs)
    kwargs |= {"min_width": 100, "scale": 3} if name == "seed" else {"min_width": 220}
    return gr.Textbox(max_lines=1, max_length=MAX_FIELD_CHARS, elem_id=f"field-{name}", **kwargs)


def describe_fields(
    session: GenerationSession, selection: str | None, preset: str | None = None
) -> dict[str, dict[str, Any]]:
    """Return the visibility, help and placeholder of each setting for a model and a preset."""
    limits = session.get_model(selection).limits
    defaults, fallbacks = _format_defaults(limits, preset), {}
    if selection == AUTO:
        limits = session.get_form(AUTO)
        other = session.get_model(FALLBACK_MODEL).limits
        fallbacks = _format_defaults(other, None if "preset" in limits.hidden else preset)
    described: dict[str, dict[str, Any]] = {}
    for name, field in limits.fields.items():
        if name == "image":
            continue
        labels = described[name] = {"visible": name not in limits.hidden}
        default = f"Default: {defaults[name]}"
        if fallbacks.get(name, defaults[name]) != defaults[name]:
            default += f" ({FALLBACK_MODEL}: {fallbacks[name]})"
        if name in ("width", "height") and "image" not in limits.hidden:
            default += ", or to fit the image"
        if name == "seed":
            labels["placeholder"] = "Random" if field.start is None else default
            continue
        info = _HELP.get(name, get_inference_options()[get_option_key(name)][1].help)
        if isinstance(field, ChoiceField):
            labels["info"] = f"{info} {default}." if name == "scheduler" else info
        else:
            labels["info"] = f"{info} Enter {field.expected}." if field.expected else info
            labels["placeholder"] = default
        if isinstance(field, SpeedField) and field.factors:
            only = ""
            if selection == AUTO:
                only = f", and works only for the characters of {FALLBACK_MODEL}"
            labels["info"] += f" A number multiplies the normal speed{only}."
    return described


def _format_defaults(limits: FormSpec, preset: str | None) -> dict[str, str]:
    defaults = limits.get_defaults(preset)
    if preset in (None, "balanced") or preset not in limits.presets:
        defaults["scheduler"] = None  # the server's `--scheduler` is an entry of its own
    return {name: limits.fields[name].format_default(value) for name, value in defaults.items()}
