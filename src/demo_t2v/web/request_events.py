"""The event handlers that submit, run and stop a request, or show another result.

Each handler sends one event to the visitor and returns `ResultsPanel.render(visitor)`.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any, Final

import gradio as gr

from demo_t2v.core.errors import UserError
from demo_t2v.inference.batch_errors import CancelledError
from demo_t2v.web.error_messages import format_error_message, log_failure
from demo_t2v.web.examples import ShownExample
from demo_t2v.web.fields import RequestError
from demo_t2v.web.form_events import FormEvents, open_tab, shorten_inputs
from demo_t2v.web.guard import get_refusal, has_progress_stream
from demo_t2v.web.layout import PageLayout
from demo_t2v.web.request import GenerationRequest, Tab
from demo_t2v.web.results_panel import UNQUEUED, Updates
from demo_t2v.web.saving import SavePolicy
from demo_t2v.web.session import GenerationSession
from demo_t2v.web.timeline_editor import CHECKED_FIELDS, apply_suggestion
from demo_t2v.web.visitor import State, Visitor, VisitorRegistry

# These scripts return only an event's inputs, because its outputs can exceed the request limit.
_SHOW_RESULT: Final = "(key) => { showResult(false); return [key]; }"
_SHOW_EXAMPLE: Final = f"""(...values) => {{
    showResult(false);
    return ({shorten_inputs(3)})(...values);
}}"""
# Gradio can end a chain of events only with an HTTP error, or with a script that never returns.
_REQUIRE_TICKET: Final = "(ticket) => ticket ? [] : new Promise(() => {})"
_ACCEPT_MOTION: Final = f"""(ticket, motion) => {{
    if (ticket) timeline.accept(motion);
    return ({_REQUIRE_TICKET})(ticket);
}}"""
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

    def submit(
        self, tab: Tab, request: gr.Request, key: str, selection: str | None, *form: Any
    ) -> Updates:
        """Validate a tab's form, and give the page a ticket for the queue if the form is valid."""
        return self._submit(request, key, partial(self.session.read_form, selection, tab, *form))

    def run(self, request: gr.Request, key: str, ticket: str) -> Iterator[Updates]:
        """Generate a submitted request when the queue reaches it, and stream the progress.

        The generation has its own thread, so that it survives a reload, which ends this stream.
        """
        visitor = self.get_visitor(request, key)
        if submitted := visitor.start(ticket):
            generate = partial(self._generate, visitor, ticket, submitted)
            # ZeroGPU reads the visitor's HTTP request from the Gradio event's context variables.
            thread = threading.Thread(target=copy_context().run, args=(generate,), daemon=True)
            thread.start()
            thread.join(_UPDATE_INTERVAL)
            while visitor.is_running(ticket):
                yield self._render(visitor)
                visitor.seen = time.monotonic()
                thread.join(_UPDATE_INTERVAL)
        yield self._render(visitor)

    def poll(self, request: gr.Request, key: str) -> Updates:
        """Refresh a page that has no progress stream, whose updates this reply could overtake."""
        if (
            has_progress_stream(request)
            and self.get_visitor(request, key).state is not State.STOPPED
        ):
            return {self.layout.results.status: gr.skip()}
        return self.refresh(request, key)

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

    def report_failed_submission(self, request: gr.Request, key: str) -> Updates:
        """Report that the form exceeded a limit, or that its image has expired."""
        visitor = self.get_visitor(request, key)
        if reason := get_refusal(request):
            visitor.refuse(reason)
        return self.refresh(request, key)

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
        self,
        request: gr.Request,
        event: gr.EventData,
        key: str,
        motion_prompt: str,
        selection: str | None,
    ) -> Updates:
        """Load an example's tab, prompts, seed and video."""
        assert event.target is not None
        example = self.layout.example_videos[event.target.elem_id][0]
        visitor, model = self.get_visitor(request, key), self.session.get_model(selection)
        command = example.to_request(model.limits).format_command(model.config)
        visitor.show(ShownExample(example, command))
        return self._form.fill_example(example, motion_prompt) | self._render(visitor)

    def _generate(self, visitor: Visitor, ticket: str, request: GenerationRequest) -> None:
        def is_cancelled() -> bool:
            if time.monotonic() - visitor.seen > _DISCONNECT_TIMEOUT:
                visitor.fail(ticket, _ABANDONED)
            return not visitor.is_running(ticket)

        try:
            request = replace(request, out=self._saving.get_folder(visitor.is_owner))
            result = self.session.run(request, partial(visitor.report, ticket), is_cancelled)
        except CancelledError:  # an event has changed the state already, unless the server stops
            visitor.fail(ticket, "The server was stopped.")
        except Exception as error:
            visitor.fail(ticket, format_error_message(error))
        else:
            self.layout.results.videos.temp_files.update(map(str, result.files))  # for the cleanup
            visitor.finish(ticket, result)
        finally:
            with visitor.lock:
                visitor.generating.discard(ticket)

    def _submit(
        self, request: gr.Request, key: str, read: Callable[[], GenerationRequest]
    ) -> Updates:
        """Queue the request that `read` returns, or report its error and give no ticket."""
        is_lost = key not in self.visitors
        visitor = self.get_visitor(request, key)
        notice = visitor.notice if is_lost else ""  # the page has not shown this notice yet
        ticket = ""
        try:
            ticket = visitor.submit(read(), notice)
            is_handled = bool(ticket)
        except UserError as error:
            if not isinstance(error, RequestError):
                log_failure(error)
            is_handled = visitor.refuse(format_error_message(error), notice)
        if not is_handled:  # the page has not disabled its buttons yet
            visitor.notify(_BUSY)
            raise gr.Error(_BUSY, print_exception=False)  # keeps the click out of the queue
        return self._render(visitor) | {self.layout.ticket: ticket}

    def _submit_example(
        self, request: gr.Request, key: str, selection: str | None, prompt: str, *form: Any
    ) -> Updates:
        updates = self.submit("generate", request, key, selection, prompt, *form)
        if updates[self.layout.ticket]:
            updates |= open_tab(self.layout, "generate", prompt)
        return updates

    def _submit_motion(
        self,
        request: gr.Request,
        key: str,
        motion: str,
        selection: str | None,
        typed: str,
        motion_prompt: str,
        *values: Any,
    ) -> Updates:
        """Submit a one-click motion. The form changes only if the request is accepted."""
        layout, limits = self.layout, self.session.get_model(selection).limits
        prompt = self._form.fill_empty_prompt(typed, selection)
        changes: Updates = {} if prompt == typed else {layout.prompt: prompt}

        def read() -> GenerationRequest:
            fields = dict(zip(layout.fields, values, strict=True))
            checked = [fields[name] for name in CHECKED_FIELDS]
            text = apply_suggestion(limits, motion_prompt or "", motion, *checked)
            changes[layout.accepted_motion] = text
            return self.session.read_form(selection, "decompose", prompt, text, *values)

        updates = self._submit(request, key, read)
        return updates | changes if updates[layout.ticket] else updates

    def _bind_tab(self, tab: Tab) -> Callable[..., Updates]:
        def submit(request: gr.Request, *inputs: Any) -> Updates:
            return self.submit(tab, request, *inputs)

        return submit

    def _connect_submit_buttons(self) -> None:
        layout, panel = self.layout, self.layout.results
        model, prompts = layout.model, [layout.prompt, layout.motion_prompt]
        runs = []
        inputs: list[Any]
        for tab, button in layout.submit_buttons.items():
            inputs = [model, *(layout.grid_prompts if tab == "grid" else prompts)]
            runs.append(self._connect_button(button, self._bind_tab(tab), inputs))
        for button in layout.example_prompts:
            inputs = [model, button, layout.motion_prompt]
            runs.append(self._connect_button(button, self._submit_example, inputs))
        for button in layout.motion_buttons:
            inputs = [button, model, *prompts]
            runs.append(self._connect_button(button, self._submit_motion, inputs, _ACCEPT_MOTION))
        canceled = panel.stop.click(None, cancels=runs, **UNQUEUED)
        canceled.then(self.stop, layout.visitor, panel.outputs, **UNQUEUED)

    def _connect_button(
        self,
        button: gr.Button,
        submit: Callable[..., Updates],
        inputs: Sequence[Any],
        on_reply: str = _REQUIRE_TICKET,
    ) -> Any:
        """Make a button submit `inputs` and the fields, and return the event that is queued."""
        layout, panel = self.layout, self.layout.results
        key, reply = layout.visitor, [layout.ticket, layout.accepted_motion]
        inputs = [key, *inputs, *layout.fields.values()]
        outputs = [*reply, layout.tabs, layout.prompt, layout.motion_prompt, *panel.outputs]
        shorten = shorten_inputs(len(inputs))
        script = f"(...values) => {{ awaitResult(); return ({shorten})(...values); }}"
        submitted = button.click(submit, inputs, outputs, js=script, **UNQUEUED)
        submitted.failure(self.report_failed_submission, key, panel.outputs, **UNQUEUED)
        accepted = submitted.success(None, reply, js=on_reply, trigger_mode="multiple")
        run = accepted.then(
            self.run,
            [key, layout.ticket],
            panel.outputs,
            trigger_mode="multiple",  # the previous event may not have ended yet
            concurrency_id="pipeline",
            concurrency_limit=1,
            show_progress="minimal",  # shows the queue position
            show_progress_on=panel.position,
            api_visibility="private",
        )
        run.failure(self.report_refusal, key, panel.outputs, trigger_mode="multiple", **UNQUEUED)
        return run

    def _connect_results(self) -> None:
        layout, panel = self.layout, self.layout.results
        key = layout.visitor
        panel.timer.tick(self.poll, key, panel.outputs, **UNQUEUED)
        retries = [block.retry for block in (panel.status, panel.videos, panel.picture)]
        gr.on(retries, self.refresh, key, panel.outputs, trigger_mode="always_last", **UNQUEUED)
        outputs = [*self._form.outputs, *panel.outputs]
        panel.history.select(self.load_result, key, outputs, js=_SHOW_RESULT, **UNQUEUED)
        if clicks := [video.click for _, video in layout.example_videos.values()]:
            inputs = [key, layout.motion_prompt, layout.model]
            gr.on(clicks, self.load_example, inputs, outputs, js=_SHOW_EXAMPLE, **UNQUEUED)
