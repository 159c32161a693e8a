"""The Gradio components of the web UI, in the order in which they appear on the page."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import gradio as gr

from demo_t2v.conditioning.grammar import get_grammar
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import PRESETS, get_inference_options, get_label
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.limits import MAX_FIELD_CHARS, MAX_KEY_CHARS
from demo_t2v.core.messages import escape_html
from demo_t2v.inference.default_model import FALLBACK_MODEL
from demo_t2v.web.examples import (
    COMPARE_NOTES,
    MODEL_NOTES,
    Example,
    get_built_in_name,
    get_example_grid,
    get_example_prompts,
    get_example_videos,
)
from demo_t2v.web.fields import ChoiceField, ImageField, IntervalField, NumberField
from demo_t2v.web.form import SAMPLING_FIELDS, FormSpec
from demo_t2v.web.history import HISTORY_LENGTH, VideoFiles
from demo_t2v.web.motion_suggestions import MAX_SUGGESTIONS
from demo_t2v.web.request import (
    ADVANCED_FIELDS,
    BASIC_FIELDS,
    MAX_GRID_SIZE,
    TABS,
    Tab,
    get_option_key,
)
from demo_t2v.web.results_panel import LIVE_REGION, ResultsPanel
from demo_t2v.web.routing import AUTO
from demo_t2v.web.timeline_editor import TimelineEditor

_HELP: Final = {
    **dict.fromkeys(("width", "height"), "Models work best at their training size, the default."),
    "speed": "Multiple of the motion's normal speed.",
    "flow_shift": "Higher values spend more steps at high noise. 0 uses the model's default.",
}
"""Help texts that the form shows for certain options instead of their CLI help."""
_INTRODUCTION: Final = (
    "DEMO is a text-to-video diffusion method that encodes and conditions on content and motion "
    'separately (<a href="https://arxiv.org/abs/2410.24219" target="_blank" rel="noopener">paper'
    "</a>). This is an unofficial implementation."
)
_AUTO_NOTE: Final = (
    f"Auto uses it unless only <b>{FALLBACK_MODEL}</b> knows your subject or motion."
)
_COMPARE_TEXT: Final = (
    "Generates two videos from the same seed, with the motion branch off and on, and draws their "
    "optical flow."
)
_DEFAULT_COMPARE_NOTE: Final = (
    "This shows how much this model relies on the branch. It is not a benchmark of the paper."
)
_DECOMPOSE_TEXT: Final = (
    "The prompt sets what you see, and the motion prompt sets how it moves. Type a motion prompt, "
    "add motions to build a timeline, or click an example:"
)
_GRID_TEXT: Final = (
    "Combines every content prompt (columns) with every motion prompt or timeline (rows). All "
    "videos in a column share a seed."
)
_ATTENTION_TEXT: Final = (
    "Shows where the motion branch attends to the motion prompt's end-of-text token, which "
    "summarizes that prompt. Each row is one denoising step, and brighter means more attention. "
    "The sliders of the Motion control tab apply here too."
)


class PageLayout:
    """Creates the components of the web UI. Instantiate it inside `gr.Blocks`.

    `config` and `limits` describe the initially selected model. `selectable` maps the names in the
    model selector to their configs.
    """

    def __init__(
        self,
        config: InferenceConfig,
        limits: FormSpec,
        folder: Path,
        selectable: Mapping[str, InferenceConfig] | None = None,
    ) -> None:
        # The browser tab stores the visitor key, and the tab that was open before a reload.
        self.visitor = gr.Textbox(visible=False, max_length=MAX_KEY_CHARS)
        self.opened_tab = gr.Textbox(visible=False, max_length=MAX_KEY_CHARS)
        self.poll_timer = gr.Timer(1, active=False)  # polls a running generation after a reload
        self.example_videos: list[tuple[Example, gr.HTML]] = []
        self.example_prompts: list[tuple[str, gr.Button]] = []
        self.example_panels: dict[str, gr.Column] = {}
        examples = get_example_videos(config)
        first = examples[0] if examples else None
        if first:  # Gradio would serve another copy, which `copy_to` could not restore
            gr.set_static_paths([first.copy_to(folder)])
        gr.HTML(
            f"<h1>DEMO: text to video</h1><p>{_INTRODUCTION}</p>", elem_id="head", padding=False
        )
        with gr.Row(elem_id="columns"):
            with gr.Column(elem_id="form", min_width=0):
                self.model = gr.Radio(
                    [("Auto", AUTO), *selectable] if selectable else [],
                    value=AUTO if selectable else None,
                    label="Model",
                    visible=bool(selectable),
                    elem_id="model",
                )
                note = render_model_note(config, self.model.value)
                self.model_note = gr.HTML(note, elem_id="model-note", padding=False)
                placeholder = get_example_prompts(config)[0]
                self.prompt, self.motion_prompt = _create_prompt_boxes(placeholder, first)
                self.image = _create_field("image", limits)
                self.hint = gr.HTML(elem_id="hint", padding=False, js_on_load=LIVE_REGION)
                self.suggestion_button = gr.Button(
                    "Use suggested prompt", size="sm", visible=False, elem_id="nearest"
                )
                self._create_tabs(limits, config)
                self.preset = _create_preset_selector(limits)
                self.settings, self.last_seed = _create_settings(limits, self.image)
            with gr.Column(elem_id="result", min_width=0):
                command = first.to_request(limits).format_command(config) if first else ""
                self.results = ResultsPanel(
                    VideoFiles(first.copy_to(folder)) if first else None, command
                )
            with gr.Column(elem_id="examples", min_width=0):
                for name, model_config in (selectable or {config.model: config}).items():
                    with gr.Column(visible=model_config == config, min_width=0) as panel:
                        self._add_examples(model_config)
                    self.example_panels[name] = panel
        self.results.start_buttons += [*self.submit_buttons.values(), *self.motion_buttons]
        self.results.start_buttons += [button for _, button in self.example_prompts]

    @property
    def inputs(self) -> list[gr.blocks.Block]:
        """The form components, in the order of `FormSpec.to_form_values`."""
        return [self.prompt, self.motion_prompt, *self.settings.values(), *self.handles.values()]

    @property
    def sampling_inputs(self) -> list[Any]:
        """The components that a preset controls, in the order of `SAMPLING_FIELDS`."""
        return [self.settings[name] for name in SAMPLING_FIELDS]

    @property
    def grid_inputs(self) -> list[gr.blocks.Block]:
        """The form components of the Grid tab, in the order of `FormSpec.to_form_values`."""
        return [*self.grid_prompts, *self.inputs[2:]]

    def _add_examples(self, config: InferenceConfig) -> None:
        """Create the example videos, example prompts and vocabulary list for one model."""
        name = get_built_in_name(config.model)
        if examples := get_example_videos(config):
            gr.HTML(f"<h2>Examples generated by {name}</h2>", padding=False)
            self.example_videos += _create_example_videos(examples, len(self.example_videos))
        else:
            gr.HTML("<h2>Example prompts</h2>", padding=False)
            self.example_prompts += _create_example_prompts(get_example_prompts(config))
        if name:
            _create_vocabulary_list(name)

    def _create_tabs(self, limits: FormSpec, config: InferenceConfig) -> None:
        """Create the tabs with their controls and submit buttons."""
        self.submit_buttons: dict[Tab, gr.Button] = {}
        available = {tab: tab in limits.tabs for tab in TABS}
        with gr.Tabs(selected="generate") as self.tabs:
            with gr.Tab("Generate", id="generate", elem_id="generate") as generate, gr.Row():
                self.submit_buttons["generate"] = _create_submit_button("Generate")
                self.surprise = gr.Button("Surprise me", scale=0, min_width=150, visible=False)
            with gr.Tab(
                "Compare", id="compare", elem_id="compare", visible=available["compare"]
            ) as compare:
                self.compare_text = gr.Markdown(describe_comparison(config))
                self.submit_buttons["compare"] = _create_submit_button("Compare")
            with gr.Tab(
                "Motion control",
                id="decompose",
                elem_id="decompose",
                visible=available["decompose"],
            ) as decompose:
                gr.Markdown(_DECOMPOSE_TEXT)
                with gr.Row(elem_classes="example-prompts", elem_id="motions"):
                    self.motion_buttons = [
                        gr.Button("", size="sm", visible=False) for _ in range(MAX_SUGGESTIONS)
                    ]
                self.timeline = TimelineEditor()
                self.submit_buttons["decompose"] = _create_submit_button(
                    "Generate with this motion"
                )
                with gr.Row():
                    self.handles = {
                        name: _create_field(name, limits) for name in limits.motion_control_names
                    }
            with gr.Tab("Grid", id="grid", elem_id="grid", visible=available["grid"]) as grid:
                gr.Markdown(_GRID_TEXT)
                with gr.Row():
                    placeholder, texts = (
                        f"One per line, up to {MAX_GRID_SIZE}",
                        get_example_grid(config),
                    )
                    self.grid_prompts = [
                        _create_text_box(name, placeholder, text, lines=MAX_GRID_SIZE)
                        for name, text in zip(
                            ("Content prompts", "Motion prompts"), texts, strict=True
                        )
                    ]
                self.submit_buttons["grid"] = _create_submit_button("Generate grid")
            with gr.Tab(
                "Attention maps",
                id="attention",
                elem_id="attention",
                visible=available["attention"],
            ) as attention:
                gr.Markdown(_ATTENTION_TEXT)
                self.submit_buttons["attention"] = _create_submit_button("Show attention maps")
            with gr.Tab("History", id="history", elem_id="history") as self.history_tab:
                self.gallery = _create_gallery()
        self.tab_items = [generate, compare, decompose, grid, attention, self.history_tab]


def render_model_note(config: InferenceConfig, selection: str | None) -> str:
    """Render the model's description as HTML, or just its name if there is no model selector."""
    note = MODEL_NOTES.get(get_built_in_name(config.model) or "", "")
    if selection is None:
        return note or f"Model: <b>{escape_html(get_public_name(config.model))}</b>"
    return f"{note} {_AUTO_NOTE}" if selection == AUTO else note


def describe_comparison(config: InferenceConfig) -> str:
    """Return the Markdown that explains what the Compare tab shows for a model."""
    note = COMPARE_NOTES.get(get_built_in_name(config.model) or "", _DEFAULT_COMPARE_NOTE)
    return f"{_COMPARE_TEXT} {note}"


def _create_prompt_boxes(placeholder: str, first: Example | None) -> tuple[gr.Textbox, gr.Textbox]:
    """Create the prompt and motion prompt boxes side by side.

    Only the `MOTION_TABS` show the motion prompt. The Grid tab has separate boxes.
    """
    with gr.Row():
        return (
            _create_text_box("Prompt", placeholder, first.prompt if first else ""),
            _create_text_box("Motion prompt", "Same as the prompt", "", visible=False),
        )


def _create_text_box(
    name: str, placeholder: str, text: str, visible: bool = True, lines: int = 1
) -> gr.Textbox:
    return gr.Textbox(
        text,
        label=name,
        placeholder=placeholder,
        lines=lines,  # Enter submits only a single-line box
        max_lines=4,
        max_length=MAX_FIELD_CHARS,  # above the limit of a prompt, because browsers cut silently
        min_width=160,
        elem_id=name.lower().replace(" ", "-"),
        visible=visible,
    )


def _create_submit_button(text: str) -> gr.Button:
    return gr.Button(text, variant="primary", elem_classes="start")


def _create_preset_selector(limits: FormSpec) -> gr.Radio:
    """Create the preset selector and preselect the preset that matches the initial settings."""
    _, option = get_inference_options()["preset"]
    fields = limits.fields
    return gr.Radio(
        [(name.capitalize(), name) for name in PRESETS],
        value=limits.find_preset(
            *(fields[name].to_form_value(fields[name].start) for name in SAMPLING_FIELDS)
        ),
        label=get_label("preset"),
        info=option.help,
        visible=bool(limits.presets),
    )


def _create_settings(limits: FormSpec, image: gr.Image) -> tuple[dict[str, Any], gr.Button]:
    """Create the settings controls that all tabs share.

    Returns the components, keyed by option name, and the "Last seed" button.
    """
    seeds = limits.fields["seed"]
    with gr.Row():
        seed = gr.Number(
            label="Seed",
            placeholder="Random",
            value=seeds.to_form_value(seeds.start),
            precision=0,
            min_width=100,
            scale=3,
        )
        buttons = [
            gr.Button(text, size="sm", min_width=70, scale=1, elem_classes="seed")
            for text in ("Random seed", "Last seed")
        ]
    buttons[0].click(None, None, seed, js="() => null")
    with gr.Accordion("Settings", open=False):
        settings = {name: _create_field(name, limits) for name in BASIC_FIELDS if name != "seed"}
    with gr.Accordion("Advanced settings", open=False):
        advanced = {
            name: _create_field(name, limits) for name in ADVANCED_FIELDS if name != "image"
        }
    return {"seed": seed, **settings, "image": image, **advanced}, buttons[1]


def _create_field(name: str, limits: FormSpec) -> Any:
    """Create the component for an option, using the label and help from the config schema."""
    field, key = limits.fields[name], get_option_key(name)
    _, option = get_inference_options()[key]
    kwargs: dict[str, Any] = {
        "value": field.to_form_value(field.start),
        "label": get_label(key),
        "info": _HELP.get(key, option.help),
        "min_width": 220,
        "visible": name not in limits.hidden,
    }
    match field:
        case NumberField(low, high, step=step):
            # Gradio's reset button would restore the first value shown, not the model's default.
            return gr.Slider(low, high, step=step, buttons=[], **kwargs)
        case ImageField():
            del kwargs["info"]
            sources: Any = ["upload", "clipboard"]  # no webcam
            return gr.Image(type="filepath", image_mode=None, sources=sources, height=200, **kwargs)
        case ChoiceField():
            return gr.Dropdown(list(field.choices), **kwargs)
        case IntervalField():
            return gr.Textbox(max_lines=1, placeholder="0.3-1", max_length=20, **kwargs)


def _create_example_videos(
    examples: Sequence[Example], first_number: int
) -> list[tuple[Example, gr.HTML]]:
    """Create a looping, clickable thumbnail for each example video."""
    with gr.Row(elem_classes="example-videos"):
        return [
            (each, gr.HTML(_render_example(each), padding=False, elem_id=f"example-{number}"))
            for number, each in enumerate(examples, first_number)
        ]


def _render_example(example: Example) -> str:
    source = f"data:video/mp4;base64,{base64.b64encode(example.file.read_bytes()).decode()}"
    return (
        f'<button type="button"><video src="{source}" autoplay loop muted playsinline></video>'
        f"<span>{escape_html(example.name)}</span></button>"
    )


def _create_example_prompts(prompts: Sequence[str]) -> list[tuple[str, gr.Button]]:
    """Create a button for each example prompt."""
    with gr.Row(elem_classes="example-prompts"):
        return [(text, gr.Button(text, size="sm")) for text in prompts]


def _create_vocabulary_list(model: str) -> None:
    """Create the list of subjects, motions and scenes that a built-in model was trained on."""
    lines = get_grammar(model).describe()
    with gr.Accordion("Vocabulary of this model", open=False):
        gr.Markdown("\n\n".join(line.replace("  ", "- ") for line in lines))


def _create_gallery() -> gr.Gallery:
    """Create the gallery of the History tab."""
    gr.Markdown(
        f"Your last {HISTORY_LENGTH} results are kept for up to a day, until you close this "
        "page. Only you can see them. Select one to load its videos and settings."
    )
    return gr.Gallery(
        show_label=False,
        columns=3,
        height="auto",
        object_fit="contain",
        elem_classes="history",
        allow_preview=False,
        interactive=False,
        buttons=[],
    )
