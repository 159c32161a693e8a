"""The session that holds the loaded models and serves visitors' requests one at a time."""

from __future__ import annotations

import secrets
import shutil
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, Final

import gradio as gr

from demo_t2v.core.allocator import release_freed_memory
from demo_t2v.core.devices import free_memory
from demo_t2v.core.errors import is_out_of_memory
from demo_t2v.inference.batch_errors import CancelledError
from demo_t2v.loaders.built_in import DEFAULT_MODEL
from demo_t2v.web.error_messages import format_error_message, log_failure
from demo_t2v.web.fields import SpeedField, SpeedRequestError
from demo_t2v.web.form import FormSpec
from demo_t2v.web.generation import GenerationTask, StepUpdate
from demo_t2v.web.history import GenerationResult
from demo_t2v.web.motion_suggestions import remove_competing_actions
from demo_t2v.web.request import MOTION_TABS, GenerationRequest, Tab
from demo_t2v.web.routing import AUTO, get_auto_form, route_form
from demo_t2v.web.served_model import ServedModel
from demo_t2v.web.speed_advice import explain_speed_refusal
from demo_t2v.weights.model import VideoPipeline

_HEARTBEAT_INTERVAL: Final = 0.5
"""If there is no progress for this many seconds, the last update is sent again."""

GenerateFunction = Callable[[GenerationRequest], Iterator[StepUpdate | GenerationResult]]
"""Yields a progress update after each step, then the result."""


class GenerationSession:
    """Serves generation requests one at a time.

    Args:
        model: The default model. Each request sets its own scheduler and step cache.
        folder: An existing folder in which each result gets a subfolder.
        decorate: Wraps the generation function, as ZeroGPU's `spaces.GPU` does. If a wrapper is
            given, errors are raised as `gr.Error`.
        selectable: The models offered by the model selector, by name, including the default
            model. If omitted, the session serves only `model` and uses prompts as typed.
    """

    def __init__(
        self,
        model: ServedModel,
        folder: Path,
        decorate: Callable[[GenerateFunction], GenerateFunction] | None = None,
        selectable: Mapping[str, ServedModel] | None = None,
    ) -> None:
        self.selectable = dict(selectable or {})
        self._default = self.selectable.get(DEFAULT_MODEL, model)
        self.config = model.config
        self.limits = self._default.limits
        self.motion_words = tuple(getattr(model.pipeline, "motion_words", ()))
        self.vocabulary = self._default.vocabulary
        self.folder = folder
        self._stranded: set[VideoPipeline] = set()  # an unfinished call leaves weights on the GPU
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._decorated = decorate(self._generate_in_worker) if decorate else None

    def get_model(self, selection: str | None) -> ServedModel:
        """Return the model for a selector entry, or the default model for `AUTO` and None."""
        return self.selectable.get(selection or "", self._default)

    def get_form(self, selection: str | None) -> FormSpec:
        """Return the form that the page shows for a selector entry."""
        if self.selectable and (selection or AUTO) == AUTO:
            return get_auto_form(self._forms)
        return self.get_model(selection).limits

    @property
    def _forms(self) -> dict[str, FormSpec]:
        return {name: model.limits for name, model in self.selectable.items()}

    @property
    def models(self) -> list[ServedModel]:
        """All served models."""
        return [*self.selectable.values()] or [self._default]

    def read_form(self, selection: str | None, tab: Tab, *form: Any) -> GenerationRequest:
        """Build the request for the selected model. Raises UserError if it is invalid."""
        try:
            return self._read_form(selection, tab, *form)
        except SpeedRequestError:
            limits = self.get_form(selection)
            field = limits.fields.get("speed")
            if tab not in MOTION_TABS or not isinstance(field, SpeedField):
                raise  # the speed is a setting of the server
        values = dict(zip(("prompt", "motion_prompt", *limits.fields), form, strict=True))

        def submit(speed: str) -> None:
            self._read_form(selection, tab, *(values | {"speed": speed}).values())

        label = limits.locate_field(tab, "speed")
        raise explain_speed_refusal(field, label, str(values["speed"]).strip(), submit)

    def _read_form(self, selection: str | None, tab: Tab, *form: Any) -> GenerationRequest:
        if self.selectable:
            request = route_form(self._forms, selection or AUTO, tab, *form)
        else:
            request = self.limits.read_form(tab, *form, motion_words=self.motion_words)
        model = self.get_model(request.model)
        request = remove_competing_actions(request, model.config)
        model.check_request(request)
        return request

    def run(
        self,
        request: GenerationRequest,
        on_update: Callable[[StepUpdate], None],
        is_cancelled: Callable[[], bool],
    ) -> GenerationResult:
        """Generate a request's videos in the calling thread. Errors are logged and re-raised.

        Args:
            request: The request.
            on_update: Called after each step.
            is_cancelled: Polled after each step. If it returns True, the result holds only the
                videos that have been saved.

        Raises:
            CancelledError: If the request was canceled or the session was closed, and no video
                has been saved.
            UserError: If the model does not support the settings, such as the video size.
            ArithmeticError: If the computation overflows.
        """
        if self._decorated is None:
            return self._run(request, on_update, is_cancelled)
        try:
            for update in self._decorated(request):  # leaving the loop closes the generator
                if isinstance(update, GenerationResult):
                    return update
                if is_cancelled():
                    break
                on_update(update)
        except Exception as error:
            if not isinstance(error, gr.Error):  # an exhausted quota, or logged by the worker
                log_failure(error)
            raise
        raise CancelledError

    def close(self) -> None:
        """Cancel the current and all future generations, and wait for the running step to end."""
        self._closed.set()
        with self._lock:
            pass

    def generate(self, request: GenerationRequest) -> Iterator[StepUpdate | GenerationResult]:
        """Generate in a thread, and yield a progress update after each step, then the result.

        ZeroGPU needs this form of `run`. During a long step and while files are being written, the
        latest update is yielded again periodically. Closing the iterator cancels the generation.
        """
        updates: SimpleQueue[StepUpdate | GenerationResult | Exception] = SimpleQueue()
        stop = threading.Event()

        def work() -> None:
            try:
                updates.put(self._run(request, updates.put, stop.is_set))
            except Exception as error:
                updates.put(error)

        threading.Thread(target=work, daemon=True).start()
        last: StepUpdate | None = None
        try:
            while True:
                try:
                    update = updates.get(timeout=_HEARTBEAT_INTERVAL)
                except Empty:  # a long step, or videos are being decoded and written
                    if last is not None:  # a generator can only be closed at a yield
                        yield replace(last, previews=())
                    continue
                if isinstance(update, CancelledError):
                    return
                if isinstance(update, Exception):
                    raise update
                yield update
                if isinstance(update, GenerationResult):
                    return
                last = update
        finally:
            stop.set()  # do not wait, because one step of a large model can be slow

    def _generate_in_worker(
        self, request: GenerationRequest
    ) -> Iterator[StepUpdate | GenerationResult]:
        """Run `generate` in a ZeroGPU worker, converting errors to `gr.Error`.

        ZeroGPU does not forward the messages of other exception types.
        """
        try:
            yield from self.generate(request)
        except Exception as error:
            raise gr.Error(format_error_message(error), print_exception=False) from None

    @contextmanager
    def _use_model(self, model: ServedModel) -> Iterator[None]:
        """Undo the previous request's changes to the scheduler and the offloading strategy."""
        model.pipeline.scheduler = model.scheduler
        if model.placement.level or model.pipeline in self._stranded:
            model.placement.restore(model.pipeline)
        if model.placement.offloads[0] != "none":
            self._stranded.add(model.pipeline)
        yield
        self._stranded.discard(model.pipeline)

    def _run(
        self,
        request: GenerationRequest,
        on_update: Callable[[StepUpdate], None],
        is_cancelled: Callable[[], bool],
    ) -> GenerationResult:
        def should_stop() -> bool:
            return is_cancelled() or self._closed.is_set()

        # A canceled generation keeps using the scheduler until its current step ends. The lock also
        # covers `free_memory`, because only one thread at a time may use an MPS device.
        with self._lock:
            try:
                model = self.get_model(request.model)
                with (
                    model.placement.activate(model.config.dtype),
                    self._use_model(model),
                    _create_result_folder(self.folder) as folder,
                ):
                    return GenerationTask(model, request, folder, on_update, should_stop).run()
            except Exception as error:
                if is_out_of_memory(error):
                    error.__traceback__ = None  # the traceback keeps tensors alive
                    free_memory()
                if not isinstance(error, CancelledError):
                    log_failure(error)
                raise
            finally:
                release_freed_memory()  # or an idle server keeps the RAM of its largest request


@contextmanager
def _create_result_folder(parent: Path) -> Iterator[Path]:
    """Create a subfolder of `parent`, and delete the subfolder if the `with` block fails."""
    parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # systems clean up temporary folders
    folder = parent / secrets.token_hex(16)  # only the visitor learns this name
    folder.mkdir()
    try:
        yield folder
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
