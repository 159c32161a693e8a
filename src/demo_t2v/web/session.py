"""The session that holds the loaded models and serves visitors' requests one at a time."""

from __future__ import annotations

import logging
import re
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, Final

import gradio as gr

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import InferenceConfig
from demo_t2v.core.devices import as_device_error, free_memory
from demo_t2v.core.errors import ConfigError, UserError, is_out_of_memory, summarize_error
from demo_t2v.inference.jobs import PrecisionOverflowError
from demo_t2v.inference.placement import Placement
from demo_t2v.inference.runner import CancelledError
from demo_t2v.web.fields import RequestError
from demo_t2v.web.form import FormSpec
from demo_t2v.web.generation import GenerationTask, StepUpdate
from demo_t2v.web.history import GenerationResult
from demo_t2v.web.request import GenerationRequest
from demo_t2v.web.routing import AUTO, route_request
from demo_t2v.weights.model import VideoPipeline
from demo_t2v.weights.model_folder import DEFAULT_MODEL

_HEARTBEAT_INTERVAL: Final = 0.5
"""If there is no progress for this many seconds, the last update is sent again."""
_FOLDERS: Final = re.compile(
    r"""(?<![^\s'"`(\[=])(?:[A-Za-z]:)?[\\/]++(?:[^\\/\s'":,]++(?: [^\\/\s'":,]++){0,3}[\\/]++)+"""
)
"""Matches the folders of an absolute POSIX or Windows path."""
_log = logging.getLogger(__name__)

GenerateFunction = Callable[[GenerationRequest], Iterator[StepUpdate | GenerationResult]]
"""Yields a progress update after each step, then the result."""


def format_error_message(error: Exception) -> str:
    """Format an error for a visitor, on one line and without its remedy or server paths."""
    message = _describe_error(error)
    return message if isinstance(error, RequestError) else _FOLDERS.sub("", message)


def _describe_error(error: Exception) -> str:
    if isinstance(error, gr.Error):  # raised by ZeroGPU or by `_generate_in_worker`
        return " ".join(str(error.message).split())
    if isinstance(error, (RequestError, ConfigError, PrecisionOverflowError)):
        return error.problem
    if isinstance(error, ArithmeticError):
        return str(error)
    if is_out_of_memory(error):
        return "Out of memory. Reduce the number of videos, the number of frames or the resolution."
    if isinstance(error, OSError) and error.strerror:
        return f"Generation failed: {error.strerror.rstrip('.')}. Try again."
    error = as_device_error(error) or error
    reason = error.problem if isinstance(error, UserError) else ""
    return f"Generation failed: {(reason or summarize_error(error)).rstrip('.')}."


@dataclass(frozen=True)
class ServedModel:
    """A loaded pipeline with its base config, form and default scheduler."""

    pipeline: VideoPipeline
    config: InferenceConfig
    limits: FormSpec
    scheduler: Any
    placement: Placement = field(default_factory=Placement)

    @classmethod
    def from_pipeline(cls, pipeline: VideoPipeline, config: InferenceConfig) -> ServedModel:
        """Wrap a pipeline, saving its current scheduler as the model's default scheduler."""
        return cls(pipeline, config, FormSpec.from_pipeline(pipeline, config), pipeline.scheduler)

    @property
    def vocabulary(self) -> Vocabulary | None:
        """The model's training vocabulary, if it has one."""
        return getattr(self.pipeline, "vocabulary", None)


def _share_fields(models: Mapping[str, ServedModel]) -> dict[str, ServedModel]:
    """Give all models the same form fields, and hide the fields that a model does not support."""
    fields = {key: item for model in models.values() for key, item in model.limits.fields.items()}
    shared = {}
    for name, model in models.items():
        limits = model.limits
        hidden = [*limits.hidden, *(fields.keys() - limits.fields.keys())]
        limits = replace(limits, fields={**fields, **limits.fields}, hidden=hidden)
        shared[name] = replace(model, limits=limits)
    return shared


class GenerationSession:
    """Serves generation requests one at a time.

    Args:
        pipeline: The loaded pipeline with its default scheduler. Each request sets its own
            scheduler and cache.
        config: The model, device and dtype, and the initial values of the form.
        folder: An existing folder in which each result gets a subfolder.
        decorate: Wraps the generation function, as ZeroGPU's `spaces.GPU` does. If a wrapper is
            given, errors are raised as `gr.Error`.
        selectable: The models offered by the model selector, by name, including the default
            model. If omitted, the session serves only `pipeline` and uses prompts as typed.
        placement: The offloading strategies of `pipeline`. Every request starts with the first.
    """

    def __init__(
        self,
        pipeline: VideoPipeline,
        config: InferenceConfig,
        folder: Path,
        decorate: Callable[[GenerateFunction], GenerateFunction] | None = None,
        selectable: Mapping[str, ServedModel] | None = None,
        placement: Placement | None = None,
    ) -> None:
        self.selectable = _share_fields(selectable or {})
        self._default = self.selectable.get(DEFAULT_MODEL) or replace(
            ServedModel.from_pipeline(pipeline, config),
            placement=placement or Placement(),
        )
        self.config = config
        self.limits = self._default.limits
        self.motion_words = tuple(getattr(pipeline, "motion_words", ()))
        self.vocabulary = self._default.vocabulary
        self.folder = folder
        self._stranded: set[VideoPipeline] = set()  # an unfinished call leaves weights on the GPU
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._generate_function = decorate(self._generate_in_worker) if decorate else self._generate

    def get_model(self, selection: str | None) -> ServedModel:
        """Return the model for a selector entry, or the default model for `AUTO` and None."""
        return self.selectable.get(selection or "", self._default)

    def route(self, request: GenerationRequest, selection: str | None) -> GenerationRequest:
        """Apply `route_request`, or return the request unchanged if there is no selector."""
        if not self.selectable:
            return request
        limits = {name: model.limits for name, model in self.selectable.items()}
        return route_request(request, selection or AUTO, limits)

    def generate(self, request: GenerationRequest) -> Iterator[StepUpdate | GenerationResult]:
        """Yield a progress update after each step, then the result.

        During a long step and while files are being written, the most recent update is yielded
        again periodically. Closing the iterator cancels the generation within two steps and deletes
        its files. Errors are logged and re-raised.

        Raises:
            ConfigError: If the model does not support the settings, such as the video size.
            ArithmeticError: If the computation overflows.
        """
        return self._generate_function(request)

    def close(self) -> None:
        """Cancel the current and all future generations, and wait for the running step to end."""
        self._closed.set()
        with self._lock:
            pass

    def _generate(self, request: GenerationRequest) -> Iterator[StepUpdate | GenerationResult]:
        # The pipeline reports progress through callbacks, but Gradio needs a generator. Run the
        # pipeline in a thread and pass its updates through a queue.
        updates: SimpleQueue[StepUpdate | GenerationResult | Exception] = SimpleQueue()
        stop = threading.Event()
        threading.Thread(target=self._run, args=(request, updates.put, stop), daemon=True).start()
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
        """Run `_generate` in a ZeroGPU worker, converting errors to `gr.Error`.

        ZeroGPU does not forward the messages of other exception types.
        """
        try:
            yield from self._generate(request)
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
        put: Callable[[StepUpdate | GenerationResult | Exception], None],
        stop: threading.Event,
    ) -> None:
        """Run the generation and report its updates, result or error through `put`."""

        def is_cancelled() -> bool:
            return stop.is_set() or self._closed.is_set()

        # A canceled generation keeps using the scheduler until its current step ends. The lock also
        # covers `free_memory`, because only one thread at a time may use an MPS device.
        with self._lock:
            try:
                model = self.get_model(request.model)
                with (
                    self._use_model(model),
                    _create_result_folder(self.folder) as folder,
                ):
                    generation = GenerationTask(
                        model.pipeline,
                        model.config,
                        request,
                        folder,
                        put,
                        is_cancelled,
                        placement=model.placement,
                    )
                    put(generation.run())
            except Exception as error:
                if is_out_of_memory(error):
                    error.__traceback__ = None  # the traceback keeps tensors alive
                    free_memory()
                if is_out_of_memory(error) or isinstance(error, (ConfigError, ArithmeticError)):
                    reason = summarize_error(error)
                    _log.error("Video generation failed: %s", reason, extra={"each": True})
                elif not isinstance(error, CancelledError):
                    _log.exception("Video generation failed.", extra={"each": True})
                put(error)


@contextmanager
def _create_result_folder(parent: Path) -> Iterator[Path]:
    """Create a subfolder of `parent`, and delete the subfolder if the `with` block fails."""
    parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # systems clean up temporary folders
    folder = Path(tempfile.mkdtemp(dir=parent))
    try:
        yield folder
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
