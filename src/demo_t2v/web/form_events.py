"""The event handlers of the form: defaults, hints and suggestions.

A reply from the server can arrive after further typing. So the handlers that run while the user
types change no value, and those that only move values run in the browser.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import gradio as gr

from demo_t2v.conditioning.motion_text import parse_motion_prompt
from demo_t2v.conditioning.motion_tokens import extract_plain_text
from demo_t2v.core.errors import MotionPromptError
from demo_t2v.core.limits import MAX_FIELD_CHARS
from demo_t2v.core.messages import escape_html
from demo_t2v.web.examples import (
    EXAMPLE_SEED,
    Example,
    get_built_in_name,
    get_example_grid,
    get_example_prompts,
    sample_prompt,
)
from demo_t2v.web.field_components import describe_fields
from demo_t2v.web.fields import ImageField
from demo_t2v.web.layout import PageLayout, describe_comparison, render_model_note
from demo_t2v.web.motion_suggestions import MAX_SUGGESTIONS, suggest_motions
from demo_t2v.web.request import MOTION_TABS, GenerationRequest
from demo_t2v.web.results_panel import UNQUEUED, Updates
from demo_t2v.web.routing import AUTO
from demo_t2v.web.session import GenerationSession
from demo_t2v.web.timeline_editor import CHECKED_FIELDS, render_timeline_check

_LAST_SEED: Final = """() => {
    return document.querySelector('#result [data-seed]')?.dataset.seed ?? {__type__: 'update'};
}"""


class FormEvents:
    """Connects the form's components to each other."""

    def __init__(self, layout: PageLayout, session: GenerationSession) -> None:
        self.layout, self.session = layout, session
        prompts = [layout.prompt, layout.motion_prompt]
        for tab in layout.tab_items:
            tab.select(None, None, prompts, js=_return(_show_prompts(str(tab.id))))
        boxes = [box for box in layout.settings if isinstance(box, gr.Textbox)]
        gr.on([box.submit for box in (*prompts, *boxes)], None, js="() => submitTab()")
        self._connect_settings()
        if session.selectable:
            self._connect_model_selector()
        if "decompose" in session.limits.tabs:
            self._connect_timeline()
            self._connect_motion_suggestions()
        if session.vocabulary:
            self._connect_prompt_helpers()

    @property
    def outputs(self) -> list[gr.blocks.Block]:
        """The components that `fill` updates."""
        layout = self.layout
        prompts = [layout.prompt, layout.motion_prompt, *layout.grid_prompts]
        return [layout.tabs, layout.model, *prompts, *layout.fields.values()]

    def keep_early_input(self, blocks: gr.Blocks) -> None:
        """Stop Gradio from erasing what is typed right after an accordion or a tab first opens.

        Gradio mounts their fields on demand, and resets their values at the next animation frame,
        which is late on a busy machine. It skips the fields that have received a `visible` update.
        """
        fields = [*self.layout.settings, *self.layout.grid_prompts]
        updates = [gr.update(visible=field.visible) for field in fields]
        blocks.load(None, None, fields, js=_return(updates))

    def fill(self, request: GenerationRequest) -> Updates:
        """Fill the form with the values that the user submitted for `request`."""
        layout, form = self.layout, request.form
        assert form is not None
        updates: Updates = {layout.fields[name]: value for name, value in form.fields.items()}
        image = layout.fields["image"]
        updates[image] = ImageField(needed=False).to_form_value(updates[image])
        updates[layout.model] = form.selection
        if request.tab != "grid":
            return updates | open_tab(layout, request.tab, form.prompt, form.motion_prompt)
        updates |= zip(layout.grid_prompts, (form.prompt, form.motion_prompt), strict=True)
        return updates | open_tab(layout, "grid")

    def fill_example(self, example: Example, motion_prompt: str) -> Updates:
        """Fill in an example's prompts and seed. The other settings stay.

        An example without a motion prompt removes only the motion prompt of another example.
        """
        layout, fields = self.layout, self.session.limits.fields
        others = [other.motion_prompt for other, _ in layout.example_videos.values()]
        texts = [example.prompt]
        if example.tab in MOTION_TABS or motion_prompt in others:
            texts.append(example.motion_prompt)
        values = {"seed": EXAMPLE_SEED, **example.handles}
        return open_tab(layout, example.tab, *texts) | {
            layout.fields[name]: fields[name].to_form_value(value) for name, value in values.items()
        }

    def fill_empty_prompt(self, prompt: str | None, selection: str | None) -> str:
        """Return the prompt, or an example prompt if it is empty."""
        if prompt and prompt.strip():
            return prompt
        model = self.session.get_model(selection)
        is_custom = get_built_in_name(model.config.model) is None
        captions = model.vocabulary.prompts if is_custom and model.vocabulary else ()
        return (captions or get_example_prompts(model.config))[0]

    def show_prompt_hint(self, prompt: str, motion_prompt: str) -> list[Any]:
        """Warn about unknown words while the user types, and suggest a known prompt."""
        vocabulary = self.session.vocabulary
        assert vocabulary is not None
        if self.session.get_model(None).has_lora:
            return ["", gr.Button(visible=False)]
        text, motion = vocabulary.format_warning(prompt), ""
        with suppress(MotionPromptError):  # the user may still be typing
            words = extract_plain_text(
                parse_motion_prompt(motion_prompt), self.session.motion_words
            )
            motion = (
                f'<span class="of-motion">{escape_html(vocabulary.format_warning(words))}</span>'
            )
        return [escape_html(text) or motion, gr.Button(visible=bool(text))]

    def _connect_settings(self) -> None:
        """Connect the buttons that set fields, and keep the displayed defaults current."""
        layout, fields = self.layout, self.layout.fields
        initial = {
            fields[name]: field.initial for name, field in self.session.limits.fields.items()
        }
        values = [*(initial[field] for field in layout.settings), ""]
        layout.reset.click(None, None, [*layout.settings, layout.motion_prompt], js=_return(values))
        layout.random_seed.click(None, None, fields["seed"], js="() => ''")
        layout.last_seed.click(None, None, fields["seed"], js=_LAST_SEED)

        def show_defaults(selection: str | None, preset: str) -> Updates:
            described = describe_fields(self.session, selection, preset)
            return {fields[name]: gr.update(**labels) for name, labels in described.items()}

        _watch([layout.model, fields["preset"]], show_defaults, layout.settings)
        for accordion, inside in layout.accordions.items():
            _list_changes_in_title(accordion, inside)

    def _connect_model_selector(self) -> None:
        """Update the descriptions and examples when the model changes."""
        layout, session = self.layout, self.session

        def show_model(selection: str) -> list[Any]:
            model = session.get_model(selection)
            return [
                render_model_note(model.config, selection),
                describe_comparison(model.config),
                *(gr.update(visible=other is model) for other in session.selectable.values()),
            ]

        outputs = [layout.model_note, layout.compare_text, *layout.example_panels.values()]
        _watch([layout.model], show_model, outputs)
        names = (AUTO, *session.selectable)
        grids = {name: get_example_grid(session.get_model(name).config) for name in names}
        replace_example_grid = f"""(model, ...grid) => {{
            const grids = {json.dumps(grids)};
            const isExample = Object.values(grids).some((other) => `${{other}}` === `${{grid}}`);
            return isExample ? grids[model] : grid;
        }}"""
        inputs = [layout.model, *layout.grid_prompts]
        layout.model.input(None, inputs, layout.grid_prompts, js=replace_example_grid)

    def _connect_timeline(self) -> None:
        layout = self.layout

        def check(selection: str | None, text: str, *values: Any) -> str:
            limits = self.session.get_model(selection).limits
            return render_timeline_check(limits, text or "", *values)

        changes = [layout.prompt.change, layout.motion_prompt.change]
        gr.on(changes, None, js="() => { setTimeout(() => timeline.draw()); }")
        inputs = [layout.model, layout.motion_prompt, *map(layout.fields.get, CHECKED_FIELDS)]
        _watch(inputs, check, [layout.timeline_check])

    def _connect_motion_suggestions(self) -> None:
        """Label the motion buttons, and keep them in sync with the prompt and the model."""
        layout = self.layout
        initial = self._suggest_motions(layout.prompt.value, layout.model.value)
        for button, text in zip(layout.motion_buttons, initial, strict=False):
            button.value = text
            button.visible = True

        def show_motions(prompt: str, selection: str | None) -> list[Any]:
            texts = [*self._suggest_motions(prompt, selection), *[""] * MAX_SUGGESTIONS]
            return [gr.update(value=text, visible=bool(text)) for text in texts[:MAX_SUGGESTIONS]]

        _watch([layout.prompt, layout.model], show_motions, layout.motion_buttons)

    def _suggest_motions(self, prompt: str, selection: str | None) -> Sequence[str]:
        model = self.session.get_model(selection)
        name = None if selection == AUTO else model.config.model
        return suggest_motions(name, self.fill_empty_prompt(prompt, selection), model.vocabulary)

    def _connect_prompt_helpers(self) -> None:
        """Connect the hint and the buttons that need the model's vocabulary."""
        layout, vocabulary = self.layout, self.session.vocabulary
        assert vocabulary is not None

        def surprise(prompt: str, selection: str | None) -> str:
            return sample_prompt(self.session.get_model(selection).vocabulary or vocabulary, prompt)

        layout.surprise.visible = True
        layout.surprise.click(surprise, [layout.prompt, layout.model], layout.prompt, **UNQUEUED)
        if self.session.selectable:  # the result explains any substitution
            return
        prompts = [layout.prompt, layout.motion_prompt]
        hints = [layout.hint, layout.suggestion_button]
        _watch(prompts, self.show_prompt_hint, hints)
        layout.suggestion_button.click(
            lambda prompt: vocabulary.find_nearest_prompt(prompt)[0],
            layout.prompt,
            layout.prompt,
            **UNQUEUED,
        )


def open_tab(layout: PageLayout, tab: str, *texts: str) -> Updates:
    """Select a tab and show its prompt boxes, the first of which are filled with `texts`."""
    boxes = _show_prompts(tab)
    for box, text in zip(boxes, texts, strict=False):
        box["value"] = text
    return {
        layout.tabs: gr.Tabs(selected=tab),
        layout.prompt: boxes[0],
        layout.motion_prompt: boxes[1],
    }


def _list_changes_in_title(accordion: gr.Accordion, fields: Sequence[Any]) -> None:
    """Name the changed fields in an accordion's title, because they apply while it is closed."""
    initial = [[field.label, field.value] for field in fields]
    script = f"(...values) => listChanges({json.dumps([accordion.label, initial])}, values)"
    gr.on([field.change for field in fields], None, fields, accordion, js=script)


def _watch(inputs: Sequence[Any], function: Callable[..., Any], outputs: Sequence[Any]) -> None:
    """Keep `outputs` up to date with the latest values of `inputs`, one request at a time."""
    # `always_last` repeats its trigger for all listeners, so two of them on the same trigger would
    # restart each other forever. An empty first step gives each listener a trigger of its own.
    changed = gr.on([each.change for each in inputs], None, js="() => {}")
    script = shorten_inputs(len(inputs))
    changed.then(function, inputs, outputs, js=script, trigger_mode="always_last", **UNQUEUED)


def shorten_inputs(count: int) -> str:
    """Return a script that sends only an event's `count` inputs, cut to the server's limit.

    Gradio passes a script the values of the event's inputs and outputs, and sends whatever it
    returns. The timeline editor can write more text into a box than the server accepts.
    """
    return f"""(...values) => values.slice(0, {count}).map(
        (value) => value?.slice?.(0, {MAX_FIELD_CHARS}) ?? value
    )"""


def _show_prompts(tab: str) -> list[dict[str, Any]]:
    """Show or hide the prompt and the motion prompt to match `tab`."""
    return [gr.update(visible=tab != "grid"), gr.update(visible=tab in MOTION_TABS)]


def _return(values: Sequence[Any]) -> str:
    """Return a script that sets an event's outputs to `values` without asking the server."""
    return f"() => {json.dumps(values)}"
