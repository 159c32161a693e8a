"""The session of a page: one pipeline and one generation at a time for all visitors."""

from __future__ import annotations

import logging
import re
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, Final

import gradio as gr

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.config import ConfigError, InferenceConfig
from demo_t2v.core.devices import as_device_error, free_memory
from demo_t2v.inference.runner import CancelledError, out_of_memory
from demo_t2v.loaders.model_folder import first_line
from demo_t2v.web.fields import RequestError
from demo_t2v.web.generation import Generation, StepUpdate
from demo_t2v.web.history import GenerationResult
from demo_t2v.web.request import GenerationRequest, Limits

_WAIT: Final = 0.5
"""Seconds after which the last update is repeated."""
_FLAGS: Final = re.compile(r"[:;,] [^:;,]*--[a-z].*")
"""A remedy for who runs the program, as in `: --dtype float32 has more range`."""
_log = logging.getLogger(__name__)

GenerateFunction = Callable[[GenerationRequest], Iterator[StepUpdate | GenerationResult]]
"""Yields an update after each step, and the result at the end."""


def error_message(error: Exception) -> str:
    """What a visitor reads about an error: one line, without flags of the command line."""
    return _FLAGS.sub("", _describe(error))


def _describe(error: Exception) -> str:
    if isinstance(error, gr.Error):  # of ZeroGPU, or of `GenerationSession._generate_apart`
        return " ".join(str(error.message).split())
    if isinstance(error, (RequestError, ConfigError, ArithmeticError)):
        return str(error)
    if out_of_memory(error):
        return "Not enough memory: choose fewer videos, frames or pixels."
    reason = first_line(as_device_error(error) or error).rstrip(".")
    return f"The generation failed: {reason}."


class GenerationSession:
    """One model, and one generation at a time.

    `config` has the model, device and precision, and the form's first values. `pipeline` has the
    scheduler of the model; each request sets its own scheduler and cache. Each result gets a folder
    of its own in `folder`, which must exist. `decorate` wraps the function that computes, as
    ZeroGPU's `spaces.GPU` does; errors are then a `gr.Error` with their message.
    """

    def __init__(
        self,
        pipeline: Any,
        config: InferenceConfig,
        folder: Path,
        decorate: Callable[[GenerateFunction], GenerateFunction] | None = None,
    ) -> None:
        self.config = config
        self.limits = Limits.of(pipeline, config)
        self.motion_words = tuple(getattr(pipeline, "motion_words", ()))
        self.vocabulary: Vocabulary | None = getattr(pipeline, "vocabulary", None)
        self._pipeline = pipeline
        self._scheduler = pipeline.scheduler
        self._folder = folder
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._decorated = decorate(self._generate_apart) if decorate else self._generate

    def generate(self, request: GenerationRequest) -> Iterator[StepUpdate | GenerationResult]:
        """Yields an update after each step, repeats it during a long step and while videos are
        written, and yields the result at the end.

        Closing the iterator cancels the generation within two steps and deletes its files. Raises
        ConfigError for a size that the network cannot take, ArithmeticError for an overflow, and
        any other failure; failures other than a lack of memory are logged.
        """
        return self._decorated(request)

    def close(self) -> None:
        """Cancel the current generation, which takes a step, and all later ones."""
        self._closed.set()
        with self._lock:
            pass

    def _generate(self, request: GenerationRequest) -> Iterator[StepUpdate | GenerationResult]:
        # The pipeline calls back and the page iterates, so the pipeline runs in a thread.
        updates: SimpleQueue[StepUpdate | GenerationResult | Exception] = SimpleQueue()
        stop = threading.Event()
        threading.Thread(target=self._run, args=(request, updates.put, stop), daemon=True).start()
        last: StepUpdate | None = None
        try:
            while True:
                try:
                    update = updates.get(timeout=_WAIT)
                except Empty:  # while videos are decoded and written
                    if last is not None:  # at a yield this generator can be closed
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
            stop.set()  # without waiting: a step of a large model is long

    def _generate_apart(
        self, request: GenerationRequest
    ) -> Iterator[StepUpdate | GenerationResult]:
        """`_generate` in a process of ZeroGPU, which only a `gr.Error` leaves with its message."""
        try:
            yield from self._generate(request)
        except Exception as error:
            raise gr.Error(error_message(error), print_exception=False) from None

    def _run(
        self,
        request: GenerationRequest,
        put: Callable[[StepUpdate | GenerationResult | Exception], None],
        stop: threading.Event,
    ) -> None:
        """Generate, and put the updates and then the result or the error."""

        def is_cancelled() -> bool:
            return stop.is_set() or self._closed.is_set()

        try:
            # A cancelled generation uses the scheduler until its step ends.
            with self._lock, _result_folder(self._folder) as folder:
                self._pipeline.scheduler = self._scheduler
                generation = Generation(
                    self._pipeline, self.config, request, folder, put, is_cancelled
                )
                put(generation.run())
        except Exception as error:
            if out_of_memory(error):
                error.__traceback__ = None  # it holds references to tensors
                free_memory()
            elif not isinstance(error, (CancelledError, ConfigError, ArithmeticError)):
                _log.exception("a video could not be made")
            put(error)


@contextmanager
def _result_folder(parent: Path) -> Iterator[Path]:
    """A new folder in `parent`, deleted if the block fails."""
    folder = Path(tempfile.mkdtemp(dir=parent))
    try:
        yield folder
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
