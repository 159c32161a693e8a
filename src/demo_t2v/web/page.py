"""Connects the components of the page to a session."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import gradio as gr

from demo_t2v.conditioning.blend import MotionPromptError
from demo_t2v.conditioning.motion_text import read_motion
from demo_t2v.conditioning.motion_words import plain_text
from demo_t2v.core.messages import printable_html
from demo_t2v.web.examples import Example, surprise
from demo_t2v.web.generation import StepUpdate
from demo_t2v.web.history import GenerationResult, VideoFiles
from demo_t2v.web.layout import PageLayout
from demo_t2v.web.request import GUIDED, GenerationRequest, Tab
from demo_t2v.web.session import GenerationSession, error_message
from demo_t2v.web.timeline_editor import AT_ONCE
from demo_t2v.web.visitor import Update, Visitors

# Videos pause during a generation, since playing them slows it down.
_PAUSE_VIDEOS: Final = """(...inputs) => {
    showResult(true);
    for (const video of document.querySelectorAll('video')) {
        if (!video.paused) { video.pause(); video.dataset.resume = ''; }
    }
    return inputs;
}"""
_RESUME_VIDEOS: Final = """(...inputs) => {
    for (const video of document.querySelectorAll('video[data-resume]')) {
        delete video.dataset.resume;
        video.play().catch(() => {});
    }
    return inputs;
}"""
_CLICK_START: Final = """() => {
    [...document.querySelectorAll('.start')].find(button => button.offsetParent)?.click();
    return [];
}"""
_SHOW_RESULT: Final = "(...inputs) => { showResult(false); return inputs; }"
_STOPPING: Final = """() => '<p role="status">Stopping …</p>'"""
_FILE_LIFETIME: Final = 24 * 3600
"""Seconds until the page's server deletes a file; it looks every hour."""
_PLACE_LOST: Final = "The connection was lost before your turn. Start once more."
_FILES_DELETED: Final = "Its videos are deleted. Its settings are loaded, to make them again."


def build_page(session: GenerationSession, max_queue: int = 20) -> gr.Blocks:
    """The page of a session; `max_queue` requests wait at most, further ones are refused."""
    blocks = gr.Blocks(
        title="DEMO: text to video",
        analytics_enabled=False,
        delete_cache=(3600, _FILE_LIFETIME),
    )
    with blocks:
        Page(session).connect_reloads(blocks)
    blocks.queue(max_size=max_queue, default_concurrency_limit=1)
    return blocks


class Page:
    """The components of the page, connected to a session; build it inside a `gr.Blocks`."""

    def __init__(self, session: GenerationSession) -> None:
        self.session = session
        self.visitors = Visitors()
        self.layout = layout = PageLayout(session.config, session.limits)
        for tab in layout.tab_items:
            shown = partial(_show_prompts, tab.id)
            prompts = [layout.prompt, layout.motion_prompt]
            tab.select(shown, None, prompts, **AT_ONCE)
        for box in (layout.prompt, layout.motion_prompt):
            box.submit(None, js=_CLICK_START)
        self._connect_preset()
        self._connect_runs()
        if "decompose" in session.limits.tabs:
            layout.timeline.connect(
                layout.prompt,
                layout.motion_prompt,
                layout.settings["num_frames"],
                layout.settings["fps"],
                layout.handles["motion_crossfade"],
            )
        gr.on(
            [layout.prompt.change, layout.motion_prompt.change],
            self.hint,
            [layout.prompt, layout.motion_prompt],
            [layout.hint, layout.nearest],
            trigger_mode="always_last",
            **AT_ONCE,
        )
        # As on the command line, it is the guidance of both, until they have their own.
        layout.settings["guidance_scale"].input(
            None,
            layout.settings["guidance_scale"],
            [layout.handles[name] for name in GUIDED],
            js="scale => [scale, scale]",
        )
        sides = [layout.settings[name] for name in ("width", "height")]
        layout.image.upload(session.limits.picture_size, layout.image, sides, **AT_ONCE)
        if session.vocabulary:
            layout.surprise.visible = True
            layout.surprise.click(
                partial(surprise, session.vocabulary),
                layout.prompt,
                layout.prompt,
                **AT_ONCE,
            )
            layout.nearest.click(
                lambda prompt: session.vocabulary.nearest(prompt)[0],
                layout.prompt,
                layout.prompt,
                **AT_ONCE,
            )
        loaded = [
            layout.tabs,
            layout.preset,
            *layout.inputs,
            *layout.grid_prompts,
            *layout.timeline.outputs,
            layout.timeline.copied,
            *layout.results.outputs,
        ]
        for example, video in layout.example_videos:
            video.click(
                partial(self.load_example, example),
                None,
                loaded,
                js=_SHOW_RESULT,
                **AT_ONCE,
            )
        layout.gallery.select(self.load_result, layout.visitor, loaded, js=_SHOW_RESULT, **AT_ONCE)
        self._update_gallery(layout.history_tab.select)
        layout.last_seed.click(
            lambda key: self.visitors[key].history.last_seed(),
            layout.visitor,
            layout.settings["seed"],
            **AT_ONCE,
        )

    def connect_reloads(self, blocks: gr.Blocks) -> None:
        """Let a page that reloads, as after a lost connection, have what it had.

        The browser's tab keeps the form and the visitor's key, the server keeps the rest.
        """
        layout = self.layout
        form = [
            layout.settings["seed"],
            layout.preset,
            layout.prompt,
            layout.motion_prompt,
            layout.timeline.copied,
            *layout.grid_prompts,
            *[field for name, field in layout.settings.items() if name != "seed"],
            *layout.handles.values(),
        ]
        of_page = [self.session.config.model, [field.elem_id for field in form], form[0].value]
        keep = "(...form) => keepForm(...form)"
        gr.on([field.change for field in form], None, form, None, js=keep)
        opened = blocks.load(
            None,
            None,
            [layout.visitor, layout.opened_tab, *form],
            js=f"() => keptPage(...{json.dumps(of_page)})",
        )
        timeline = [layout.motion_prompt, layout.settings["num_frames"], layout.settings["fps"]]
        opened.then(
            self.enter,
            [layout.visitor, layout.opened_tab, *timeline],
            [
                layout.follows,
                layout.image,
                layout.tabs,
                layout.prompt,
                layout.motion_prompt,
                layout.gallery,
                *layout.timeline.outputs,
                *layout.results.outputs,
            ],
            **AT_ONCE,
        )
        blocks.unload(self.leave)

    def hint(self, prompt: str, motion_prompt: str) -> list[Any]:
        """Updates with what the model does not know of a prompt, and of the button beside it.

        Where it knows the prompt, the first one is about the motion prompt.
        """
        vocabulary = self.session.vocabulary
        if vocabulary is None:
            return [gr.skip(), gr.skip()]

        def describe(text: str) -> str:  # without the note, which names flags
            return vocabulary.describe(text).removesuffix(vocabulary.note).rstrip()

        text, motion = describe(prompt), ""
        with suppress(MotionPromptError):  # it may be half written
            words = plain_text(read_motion(motion_prompt), self.session.motion_words)
            motion = f'<span class="of-motion">{printable_html(describe(words))}</span>'
        return [printable_html(text) or motion, gr.Button(visible=bool(text))]

    def enter(
        self, key: str, tab: str, motion: str, frames: int, fps: float, request: gr.Request
    ) -> list[Any]:
        """Updates of a page that opens; `tab` is empty unless it reloads."""
        layout, is_known = self.layout, key in self.visitors
        self.visitors.enter(key, str(request.session_hash))
        visitor = self.visitors[key]
        if not tab:
            rows = len(layout.timeline.outputs) + len(layout.results.outputs)
            return [gr.skip()] * (6 + rows)
        results = [gr.skip()] * len(layout.results.outputs)
        if visitor.work:
            results = self._shown(visitor.work.last)
        if visitor.waits:  # Gradio removes the requests of a closed page from the queue
            visitor.waits = False
            results[:3] = layout.results.failed(_PLACE_LOST)[:3]
        return [
            gr.Timer(active=visitor.work is not None and visitor.work.is_running),
            gr.skip() if is_known else None,  # the server has begun anew, without the picture
            gr.Tabs(selected=tab),
            *_show_prompts(tab),
            visitor.history.gallery(),
            *layout.timeline.show(motion, frames, fps),
            *results,
        ]

    def leave(self, request: gr.Request) -> None:
        """Note that a page is closed."""
        self.visitors.leave(str(request.session_hash))

    def run(self, tab: Tab, key: str, *form: Any) -> Iterator[list[Any]]:
        """Updates of the results while a form's request is generated."""
        visitor = self.visitors[key]
        try:
            request = self.session.limits.read_form(
                tab,
                *form,
                motion_words=self.session.motion_words,
                notify=lambda line: gr.Warning(printable_html(line)),
            )
        except Exception as error:
            visitor.waits = False
            yield self.layout.results.failed(error_message(error))
            return
        previews: tuple[str, ...] = ()
        for update in visitor.start(partial(self.session.generate, request)).follow():
            shown = update
            if isinstance(update, StepUpdate):
                if update.previews is previews:  # the page has them
                    shown = replace(update, previews=())
                previews = update.previews
            yield self._shown(shown)

    def follow(self, key: str) -> list[Any]:
        """Updates of a page that has reloaded during the visitor's generation."""
        visitor = self.visitors[key]
        if visitor.work is None:  # stopped
            return [gr.Timer(active=False), *[gr.skip()] * (1 + len(self.layout.results.outputs))]
        is_running, update = visitor.work.is_running, visitor.work.look()
        if is_running:
            return [gr.skip(), gr.skip(), *self._shown(update)]
        return [gr.Timer(active=False), visitor.history.gallery(), *self._shown(update)]

    def _shown(self, update: Update | Exception | None) -> list[Any]:
        """Updates of the results with an update of a generation; it has none before a step."""
        panel = self.layout.results
        match update:
            case GenerationResult():
                exists = update.files_exist
                return panel.finished(update) if exists else panel.failed(_FILES_DELETED)
            case StepUpdate():
                return panel.running(update)
            case None:
                return panel.started()
        return panel.failed(error_message(update))

    def load_result(self, key: str, selected: gr.SelectData) -> list[Any]:
        """Updates that load an entry of the history: its tab, its form and its videos."""
        result = self.visitors[key].history.results[selected.index]
        return [*self._load_form(result.request), *self._shown(result)]

    def load_example(self, example: Example) -> list[Any]:
        """Updates that load an example: its tab, its form and its video."""
        request = example.request(self.session.limits)
        command = request.command(self.session.config)
        shown = self.layout.results.example(VideoFiles(example.file), command)
        return [*self._load_form(request), *shown]

    def _load_form(self, request: GenerationRequest) -> list[Any]:
        """Updates of the tabs, the preset, the form and the timeline."""
        prompt, motion_prompt, *values = self.session.limits.form(request)
        settings = [gr.Tabs(selected=request.tab), self.session.limits.preset_of(request)]
        if request.tab == "grid":
            rows = [gr.skip()] * (len(self.layout.timeline.outputs) + 1)
            return [*settings, *_show_prompts("grid"), *values, prompt, motion_prompt, *rows]
        shown = _show_prompts(request.tab, prompt, motion_prompt)
        num_frames, fps = request.options["num_frames"], request.options["fps"]
        rows = self.layout.timeline.show(motion_prompt, num_frames, fps)
        return [*settings, *shown, *values, gr.skip(), gr.skip(), *rows, prompt]

    def _connect_preset(self) -> None:
        """Let the preset set its fields, and the fields select the preset that they have."""
        layout, limits = self.layout, self.session.limits
        layout.preset.input(
            limits.preset_values,
            layout.preset,
            layout.sampling,
            **AT_ONCE,
        )
        gr.on(
            # Not `change`: after an update of all fields its events have old values of some.
            [component.input for component in layout.sampling],
            limits.preset,
            layout.sampling,
            layout.preset,
            trigger_mode="always_last",
            **AT_ONCE,
        )

    def _connect_runs(self) -> None:
        """Start each tab's generation on its events, and stop all of them."""
        layout = self.layout
        triggers: list[tuple[Tab, Any]] = [
            (tab, start.click) for tab, start in layout.starts.items()
        ]
        for text, button in layout.example_prompts:
            filled = button.click(None, None, layout.prompt, js=f"() => {json.dumps(text)}")
            triggers.append(("generate", filled.then))
        runs = []
        for tab, trigger in triggers:
            started = trigger(
                partial(self._started, tab),
                layout.visitor,
                [layout.tabs, layout.prompt, layout.motion_prompt, *layout.results.status_outputs],
                js=_PAUSE_VIDEOS,
                **AT_ONCE,
            )
            run = started.then(
                partial(self.run, tab),
                [layout.visitor, *(layout.grid_inputs if tab == "grid" else layout.inputs)],
                layout.results.outputs,
                concurrency_id="pipeline",
                concurrency_limit=1,
                show_progress="minimal",  # the place in the queue
                show_progress_on=layout.results.status,
                api_visibility="private",
            )
            run.failure(  # errors of the generation itself are updates of `run`
                self._refused,
                [layout.visitor, layout.results.status],
                layout.results.outputs,
                **AT_ONCE,
            )
            runs.append(run)
        layout.follows.tick(
            self.follow,
            layout.visitor,
            [layout.follows, layout.gallery, *layout.results.outputs],
            **AT_ONCE,
        )
        for run in runs:
            run.then(None, js=_RESUME_VIDEOS)
            # The gallery may be open; a selection is an index into the current history.
            self._update_gallery(run.then)
        # Before the stop, since Gradio reports a waiting request that is stopped as a failure.
        layout.results.stop.click(None, None, layout.results.status, js=_STOPPING)
        stopped = layout.results.stop.click(None, cancels=runs, **AT_ONCE)
        stopped.then(
            self._stopped,
            layout.visitor,
            [layout.follows, *layout.results.status_outputs],
            js=_RESUME_VIDEOS,
            **AT_ONCE,
        )

    def _started(self, tab: Tab, key: str) -> list[Any]:
        """Updates after the start of a tab's generation."""
        self.visitors[key].waits = True
        return [gr.Tabs(selected=tab), *_show_prompts(tab), *self.layout.results.queued()]

    def _refused(self, key: str, status: str) -> list[Any]:
        """Updates after a request that did not get into the queue."""
        self.visitors[key].waits = False
        return self.layout.results.refused(status)

    def _stopped(self, key: str) -> list[Any]:
        """End the visitor's generation; updates after that."""
        self.visitors[key].stop()
        return [gr.Timer(active=False), *self.layout.results.stopped()]

    def _update_gallery(self, event: Any) -> None:
        shown = {**AT_ONCE, "show_progress": "full"}
        event(
            lambda key: self.visitors[key].history.gallery(),
            self.layout.visitor,
            self.layout.gallery,
            **shown,
        )


def _show_prompts(tab: str, *texts: str) -> list[Any]:
    """Updates of prompt and motion prompt as a tab shows them, with their `texts` if given."""
    shown = (tab != "grid", tab == "decompose")
    values: list[dict[str, Any]] = [{"value": text} for text in texts] or [{}, {}]
    return [gr.Textbox(visible=box, **value) for box, value in zip(shown, values, strict=True)]
