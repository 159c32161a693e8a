"""The event handlers that submit, run and stop a request, or show another result.

Each handler sends one event to the visitor and returns `ResultsPanel.render(visitor)`.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any, Final

import gradio as gr

from demo_t2v.inference.runner import CancelledError
from demo_t2v.web.examples import ShownExample
from demo_t2v.web.form_events import FormEvents, open_tab
from demo_t2v.web.guard import get_refusal, has_progress_stream
from demo_t2v.web.layout import PageLayout
from demo_t2v.web.motion_suggestions import remove_competing_action
from demo_t2v.web.request import Tab
from demo_t2v.web.results_panel import UNQUEUED, Updates
from demo_t2v.web.saving import SavePolicy
from demo_t2v.web.session import GenerationSession, format_error_message
from demo_t2v.web.visitor import Visitor, VisitorRegistry

# Gradio passes a script the values of the event's inputs and outputs, and sends whatever it
# returns. These scripts return only the inputs, because the outputs can exceed the request limit.
_SHOW_RESULT: Final = "(key) => { showResult(false); return [key]; }"
_SHOW_EXAMPLE: Final = "(key, model) => { showResult(false); return [key, model]; }"
_SUGGEST_MOTION: Final = """(key, prompt, model, motion) => {
    timeline.suggest(motion);
    return [key, prompt, model, motion];
}"""
_UPDATE_INTERVAL: Final = 0.5
"""Seconds between UI updates. More frequent updates slow down the generation."""
_DISCONNECT_TIMEOUT: Final = 60.0
"""How long a generation keeps running after its browser tab disconnects, in seconds."""
_JOIN_TIMEOUT: Final = 20.0
"""Seconds after which a submitted request that is not in Gradio's queue counts as lost."""
_ABANDONED: Final = (
    "The generation was canceled because this page was offline or inactive for a minute. Submit "
    "the request again."
)
_QUEUE_POSITION_LOST: Final = (
    "The connection was lost while your request was queued. Submit it again."
)
_VISITOR_LOST: Final = "The server was restarted or your session expired, so History was cleared."
_RESULT_LOST: Final = "This result is no longer in History."
_BUSY: Final = "Ignored a click, because a request was unfinished."
_ACTION_REMOVED: Final = "Removed the action from the prompt, because this model would follow it."


class RequestEvents:
    """Connects the submit buttons, Stop, the examples and the history to the visitors."""

    def __init__(
        self, layout: PageLayout, session: GenerationSession, form: FormEvents, saving: SavePolicy
    ) -> None:
        self.layout, self.session, self._form, self._saving = layout, session, form, saving
        self.visitors = VisitorRegistry()
        self._render = layout.results.render
        self._connect_submit_buttons()
        self._connect_results()

    def get_visitor(self, request: gr.Request, key: str, is_expected: bool = True) -> Visitor:
        """Return the visitor who sent an event, and tell them if their state is gone."""
        is_lost = is_expected and key not in self.visitors
        visitor = self.visitors[key]
        visitor.is_owner = self._saving.is_owner(request.headers)
        if is_lost:
            folder = self._saving.get_folder(visitor.is_owner) if visitor.is_owner else None
            saved = f" Your saved videos are in {folder.as_posix()}." if folder else ""
            visitor.notify(_VISITOR_LOST + saved)
        return visitor

    def submit(self, request: gr.Request, key: str, notice: str = "") -> Updates:
        """Mark a request as queued, and give the page its ticket."""
        is_lost = key not in self.visitors
        visitor = self.get_visitor(request, key)
        if is_lost:  # a request replaces the notice, which the page has not shown yet
            notice = f"{visitor.notice} {notice}".strip()
        if not (ticket := visitor.submit(notice)):  # the page has not disabled its buttons yet
            visitor.notify(_BUSY)
            raise gr.Error(_BUSY, print_exception=False)  # keeps the click out of the queue
        return self._render(visitor) | {self.layout.ticket: ticket}

    def run(
        self,
        tab: Tab,
        request: gr.Request,
        key: str,
        ticket: str,
        selection: str | None,
        *form: Any,
    ) -> Iterator[Updates]:
        """Generate the videos of a form when the queue reaches it, and stream the progress.

        The generation has its own thread, so that it survives a reload, which ends this stream.
        """
        visitor = self.get_visitor(request, key, is_expected=bool(ticket))
        ticket = ticket or visitor.submit()  # a script may join the queue directly
        if visitor.start(ticket):
            generate = partial(self._generate, visitor, ticket, selection, tab, *form)
            # ZeroGPU reads the visitor's HTTP request from the Gradio event's context variables.
            thread = threading.Thread(target=copy_context().run, args=(generate,), daemon=True)
            thread.start()
            thread.join(_UPDATE_INTERVAL)
            while visitor.is_running(ticket):
                yield self._render(visitor)
                visitor.seen = time.monotonic()
                thread.join(_UPDATE_INTERVAL)
        yield self._render(visitor)

    def refresh(self, request: gr.Request, key: str) -> Updates:
        """Show the current state, after checking that a queued request is still in the queue."""
        visitor = self.get_visitor(request, key)
        is_overdue = time.monotonic() - visitor.submitted > _JOIN_TIMEOUT
        if is_overdue and not has_progress_stream(request):
            self.drop_queued(visitor)
        return self._render(visitor)

    def drop_queued(self, visitor: Visitor) -> None:
        """Fail a visitor's request if it is still waiting."""
        visitor.drop(_QUEUE_POSITION_LOST)

    def report_refusal(self, request: gr.Request, key: str) -> Updates:
        """Report that the request exceeded a limit or that the queue was full.

        Gradio also reports a stopped request as a failure, for which there is no refusal.
        """
        visitor = self.get_visitor(request, key)
        if reason := get_refusal(request):
            visitor.drop(reason)
        return self._render(visitor)

    def stop(self, request: gr.Request, key: str) -> Updates:
        """Cancel the visitor's request."""
        visitor = self.get_visitor(request, key)
        visitor.stop()
        return self._render(visitor)

    def load_result(self, request: gr.Request, event: gr.EventData, key: str) -> Updates:
        """Load the tab, settings and videos of a history entry."""
        visitor = self.get_visitor(request, key)
        if (result := visitor.history.find(getattr(event, "result", None))) is None:
            visitor.notify(visitor.notice or _RESULT_LOST)
            return self._render(visitor)
        visitor.show(result)
        return self._form.fill(result.request) | self._render(visitor)

    def load_example(
        self, request: gr.Request, event: gr.EventData, key: str, selection: str | None
    ) -> Updates:
        """Load an example's tab, settings and video."""
        assert event.target is not None
        example = self.layout.example_videos[event.target.elem_id][0]
        visitor, model = self.get_visitor(request, key), self.session.get_model(selection)
        made = example.to_request(model.limits)
        visitor.show(ShownExample(example, made.format_command(model.config)))
        return self._form.fill(made) | {self.layout.model: gr.skip()} | self._render(visitor)

    def _generate(
        self, visitor: Visitor, ticket: str, selection: str | None, tab: Tab, *form: Any
    ) -> None:
        def is_cancelled() -> bool:
            if time.monotonic() - visitor.seen > _DISCONNECT_TIMEOUT:
                visitor.fail(ticket, _ABANDONED)
            return not visitor.is_running(ticket)

        try:
            request = self.session.read_form(selection, tab, *form)
            request = replace(request, out=self._saving.get_folder(visitor.is_owner))
            result = self.session.run(request, partial(visitor.report, ticket), is_cancelled)
        except CancelledError:  # an event has changed the state already, unless the server stops
            visitor.fail(ticket, "The server was stopped.")
        except Exception as error:
            visitor.fail(ticket, format_error_message(error))
        else:
            self.layout.results.videos.temp_files.update(map(str, result.files))  # for the cleanup
            visitor.finish(ticket, result)

    def _submit_tab(self, request: gr.Request, key: str) -> Updates:
        return self.submit(request, key)

    def _submit_example(self, request: gr.Request, key: str, prompt: str) -> Updates:
        return self.submit(request, key) | open_tab(self.layout, "generate", prompt)

    def _submit_motion(
        self, request: gr.Request, key: str, typed: str, selection: str | None, _motion: str
    ) -> Updates:
        """Submit a suggested motion, which the page has already put into the motion prompt."""
        prompt = self._form.fill_empty_prompt(typed, selection)
        content = remove_competing_action(self.session.get_model(selection).config.model, prompt)
        updates = self.submit(request, key, "" if content == prompt else _ACTION_REMOVED)
        return updates if content == typed else updates | {self.layout.prompt: content}

    def _bind_tab(self, tab: Tab) -> Callable[..., Iterator[Updates]]:
        def run(request: gr.Request, *inputs: Any) -> Iterator[Updates]:
            yield from self.run(tab, request, *inputs)

        return run

    def _connect_submit_buttons(self) -> None:
        layout, panel = self.layout, self.layout.results
        key = layout.visitor
        shown = [layout.ticket, layout.tabs, layout.prompt, layout.motion_prompt, *panel.outputs]
        submissions = [
            (tab, button.click(self._submit_tab, key, shown, **UNQUEUED))
            for tab, button in layout.submit_buttons.items()
        ]
        for button in layout.example_prompts:
            clicked = button.click(self._submit_example, [key, button], shown, **UNQUEUED)
            submissions.append(("generate", clicked))
        for button in layout.motion_buttons:
            inputs = [key, layout.prompt, layout.model, button]
            clicked = button.click(
                self._submit_motion, inputs, shown, js=_SUGGEST_MOTION, **UNQUEUED
            )
            submissions.append(("decompose", clicked))
        gr.on([button.click for button in panel.start_buttons], None, js="() => awaitResult()")
        runs = []
        for tab, submitted in submissions:
            prompts = (
                layout.grid_prompts if tab == "grid" else [layout.prompt, layout.motion_prompt]
            )
            run = submitted.success(
                self._bind_tab(tab),
                [key, layout.ticket, layout.model, *prompts, *layout.fields.values()],
                panel.outputs,
                trigger_mode="multiple",  # the previous event may not have ended yet
                concurrency_id="pipeline",
                concurrency_limit=1,
                show_progress="minimal",  # shows the queue position
                show_progress_on=panel.position,
                api_visibility="private",
            )
            run.failure(
                self.report_refusal, key, panel.outputs, trigger_mode="multiple", **UNQUEUED
            )
            submitted.failure(self.refresh, key, panel.outputs, **UNQUEUED)
            runs.append(run)
        canceled = panel.stop.click(None, cancels=runs, **UNQUEUED)
        canceled.then(self.stop, key, panel.outputs, **UNQUEUED)

    def _connect_results(self) -> None:
        layout, panel = self.layout, self.layout.results
        key = layout.visitor
        panel.timer.tick(self.refresh, key, panel.outputs, **UNQUEUED)
        retries = [block.retry for block in (panel.status, panel.videos, panel.picture)]
        gr.on(retries, self.refresh, key, panel.outputs, trigger_mode="always_last", **UNQUEUED)
        outputs = [*self._form.outputs, *panel.outputs]
        panel.history.select(self.load_result, key, outputs, js=_SHOW_RESULT, **UNQUEUED)
        if clicks := [video.click for _, video in layout.example_videos.values()]:
            inputs = [key, layout.model]
            gr.on(clicks, self.load_example, inputs, outputs, js=_SHOW_EXAMPLE, **UNQUEUED)
