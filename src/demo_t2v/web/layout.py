"""The Gradio components of the web UI, in the order in which they appear on the page."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Any, Final

import gradio as gr

from demo_t2v.config import InferenceConfig
from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.limits import MAX_FIELD_CHARS, MAX_KEY_CHARS
from demo_t2v.core.messages import escape_html
from demo_t2v.inference.synthetic.default_model import FALLBACK_MODEL
from demo_t2v.synthetic.prompts.grammar import get_grammar
from demo_t2v.web.examples import (
    COMPARE_NOTES,
    MODEL_NOTES,
    Example,
    ShownExample,
    get_built_in_name,
    get_example_grid,
    get_example_prompts,
    get_example_videos,
)
from demo_t2v.web.field_components import create_field, describe_fields
from demo_t2v.web.form import FormSpec
from demo_t2v.web.motion_suggestions import MAX_SUGGESTIONS
from demo_t2v.web.request import (
    ADVANCED_FIELDS,
    BASIC_FIELDS,
    MAX_GRID_SIZE,
    TABS,
    Tab,
)
from demo_t2v.web.results_panel import LIVE_REGION, ResultsPanel
from demo_t2v.web.routing import AUTO
from demo_t2v.web.saving import SavePolicy
from demo_t2v.web.session import GenerationSession
from demo_t2v.web.timeline_editor import (
    create_timeline_check,
    create_timeline_rows,
    create_undo_button,
)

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
    "or add motions to build a timeline."
)
_GRID_TEXT: Final = (
    "Combines every content prompt (columns) with every motion prompt or timeline (rows). All "
    "videos in a column share a seed."
)
_ATTENTION_TEXT: Final = (
    "Shows where the motion branch attends to the motion prompt's end-of-text token, which "
    "summarizes that prompt. Each row is one denoising step, and brighter means more attention. "
    "The settings of the Motion control tab apply here too."
)
_SELECT_ENTRY: Final = """element.addEventListener('click', ({ target }) => {
    const entry = target.closest('[data-result]');
    if (!entry) return;
    focusResult(); // the entry is about to be hidden with its tab
    trigger('select', { result: entry.dataset.result });
});"""


class PageLayout:
    """Creates the components of the web UI. Instantiate it inside `gr.Blocks`.

    Text that arrives while the user types appears below the submit buttons, so that a button does
    not move during a click.
    """

    def __init__(self, session: GenerationSession, saving: SavePolicy) -> None:
        config, limits = session.config, session.limits
        selectable = {name: model.config for name, model in session.selectable.items()}
        # The browser tab stores the visitor key, and the tab that was open before a reload.
        self.visitor = gr.Textbox(visible=False, max_length=MAX_KEY_CHARS)
        self.opened_tab = gr.Textbox(visible=False, max_length=MAX_KEY_CHARS)
        self.ticket = gr.Textbox(visible=False, max_length=MAX_KEY_CHARS)
        self.accepted_motion = gr.Textbox(visible=False)
        """The motion prompt of the last accepted one-click motion."""
        self.fields: dict[str, Any] = dict.fromkeys(limits.fields)
        """The component of each field, in the order of `FormSpec.fields`."""
        self.accordions: dict[gr.Accordion, list[Any]] = {}
        """The fields inside each collapsible group of settings."""
        self.example_videos: dict[str | None, tuple[Example, gr.HTML]] = {}
        self.example_prompts: list[gr.Button] = []
        self.example_panels: dict[str, gr.Column] = {}
        self._limits = limits
        self._labels = describe_fields(session, AUTO if selectable else None)
        first = next(iter(get_example_videos(config)), None)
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
                self._add_fields("image")
                history = self._create_tabs(limits, config)
                self.hint = gr.HTML(elem_id="hint", padding=False, js_on_load=LIVE_REGION)
                self.suggestion_button = gr.Button(
                    "Use suggested prompt", size="sm", visible=False, elem_id="nearest"
                )
                self._create_settings()
            buttons = [*self.submit_buttons.values(), *self.motion_buttons]
            with gr.Column(elem_id="result", min_width=0):
                shown = None
                if first:
                    shown = ShownExample(first, first.to_request(limits).format_command(config))
                self.results = ResultsPanel(session.folder, shown, buttons, history, saving)
            with gr.Column(elem_id="examples", min_width=0):
                for name, model_config in (selectable or {config.model: config}).items():
                    with gr.Column(visible=model_config == config, min_width=0) as panel:
                        self._add_examples(model_config)
                    self.example_panels[name] = panel
        self.results.start_buttons = [*buttons, *self.example_prompts]
        for button in self.results.start_buttons:
            button.interactive = False  # until the server has registered the visitor

    @property
    def settings(self) -> list[Any]:
        """The components of all fields except the input image."""
        return [component for name, component in self.fields.items() if name != "image"]

    def _add_fields(self, *names: str) -> None:
        for name in names:
            self.fields[name] = create_field(name, self._limits, self._labels.get(name, {}))

    def _create_settings(self) -> None:
        """Create the settings that all tabs share."""
        self._add_fields("preset")
        with gr.Row():
            self._add_fields("seed")
            self.random_seed, self.last_seed = (
                gr.Button(text, size="sm", min_width=70, scale=1, elem_classes="seed", elem_id=name)
                for text, name in (("Random seed", "random-seed"), ("Last seed", "last-seed"))
            )
        self._add_accordion("Settings", [name for name in BASIC_FIELDS if name != "seed"])
        advanced = [name for name in ADVANCED_FIELDS if name != "image"]
        self._add_accordion("Advanced settings", advanced)
        self.reset = gr.Button("Reset settings", size="sm", elem_id="reset")

    def _add_accordion(self, title: str, names: Sequence[str]) -> None:
        with gr.Accordion(title, open=False) as accordion, gr.Row(elem_classes="fields"):
            self._add_fields(*names)
        self.accordions[accordion] = [self.fields[name] for name in names]

    def _add_examples(self, config: InferenceConfig) -> None:
        """Create the example videos, example prompts and vocabulary list for one model."""
        name = get_built_in_name(config.model)
        if examples := get_example_videos(config):
            gr.HTML(f"<h2>Examples generated by {name}</h2>", padding=False)
            pairs = _create_example_videos(examples, len(self.example_videos))
            self.example_videos |= {pair[1].elem_id: pair for pair in pairs}
        else:
            gr.HTML("<h2>Example prompts</h2>", padding=False)
            self.example_prompts += _create_example_prompts(get_example_prompts(config))
        if name:
            _create_vocabulary_list(name)

    def _create_tabs(self, limits: FormSpec, config: InferenceConfig) -> gr.HTML:
        """Create the tabs with their controls and submit buttons, and return the history."""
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
                create_timeline_rows()
                self.submit_buttons["decompose"] = _create_submit_button(
                    "Generate with this motion"
                )
                with gr.Row(elem_classes="example-prompts", elem_id="motions"):
                    self.motion_buttons = [
                        gr.Button("", size="sm", visible=False) for _ in range(MAX_SUGGESTIONS)
                    ]
                create_undo_button()
                self.timeline_check = create_timeline_check(limits)
                with gr.Row(elem_classes="fields"):
                    self._add_fields(*limits.motion_control_names)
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
            with gr.Tab("History", id="history", elem_id="history") as results:
                history = gr.HTML(elem_classes="history", js_on_load=_SELECT_ENTRY)
        self.tab_items = [generate, compare, decompose, grid, attention, results]
        return history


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


def _create_example_prompts(prompts: Sequence[str]) -> list[gr.Button]:
    """Create a button for each example prompt."""
    with gr.Row(elem_classes="example-prompts"):
        return [gr.Button(text, size="sm") for text in prompts]


def _create_vocabulary_list(model: str) -> None:
    """Create the list of subjects, motions and scenes that a built-in model was trained on."""
    lines = get_grammar(model).describe()
    with gr.Accordion("Vocabulary of this model", open=False):
        gr.Markdown("\n\n".join(line.replace("  ", "- ") for line in lines))
