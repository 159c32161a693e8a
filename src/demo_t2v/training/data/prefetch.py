"""Load the next micro-batch in the background while the model is training.

A background thread either builds the micro-batches itself or collects them from `num_workers`
worker processes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from itertools import tee
from typing import Any, Final, Self

from demo_t2v.core.devices import is_thread_safe
from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.training.data.samples import OrderedSamples
from demo_t2v.training.data.workers import map_in_workers
from demo_t2v.training.distributed.base import Engine
from demo_t2v.training.task import Task

_STALL_SECONDS: Final = 3.0
"""How long a run that is stopping waits for a micro-batch."""
_SERIAL_STALL_SECONDS: Final = 30.0
"""The same if the device is not thread-safe, so that a slow load ends before the run is saved."""


class DataStalledError(RuntimeError):
    """Raised when a run that is stopping gives up waiting for a micro-batch."""


class Prefetcher:
    """Provides this rank's micro-batches from a given step onward, loading one batch ahead.

    Use this class as a context manager. On exit, it waits for any pending load to finish. If a
    micro-batch fails to load, the error is not raised until that micro-batch is requested.
    Once `is_stopping` returns True, a load that takes several seconds is abandoned.

    A load may compute features on the device. If the device is not thread-safe, each micro-batch is
    therefore loaded only when it is requested.
    """

    def __init__(
        self,
        engine: Engine,
        step: int,
        position: int,
        is_stopping: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_stopping = is_stopping
        self._cleanup = ExitStack()
        self._task = engine.task
        numbers = (numbers for numbers, _ in _iter_micro_batches(engine, step, position))
        self._is_last_flags = (last for _, last in _iter_micro_batches(engine, step, position))
        self._batches = _load_batches(self._task, numbers, engine.config.num_workers, self._cleanup)
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="data")
        self._mid_step = False
        self.waited = 0.0
        """Seconds spent waiting for data."""
        self.data_state: dict[str, Any] = {}
        """State of the data source after the most recently returned micro-batch."""
        self._is_serial = not is_thread_safe(engine.device)
        self._next = self._load_ahead()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()  # stops the workers, so a pending load does not wait for them
        self._pool.shutdown(wait=self._wait_for_load(_STALL_SECONDS))
        self._batches = iter(())

    def iter_step_batches(self) -> Iterator[tuple[Any, bool]]:
        """Yield `(micro_batch, is_last)` for each micro-batch of the next step.

        If the previous step was aborted, its remaining micro-batches are discarded first.
        """
        while self._mid_step:
            self._pop_batch()
        self._mid_step = True
        while self._mid_step:
            batch = self._pop_batch()
            yield batch, not self._mid_step

    def _pop_batch(self) -> Any:
        start = time.monotonic()
        if self._next is None:
            self._next = self._pool.submit(self._load_next)
        if not self._wait_for_load(_SERIAL_STALL_SECONDS if self._is_serial else _STALL_SECONDS):
            raise DataStalledError("The run was stopped while it was waiting for data.")
        batch, last, data_state = self._next.result()
        self.waited += time.monotonic() - start
        self._next = self._load_ahead()
        self._mid_step, self.data_state = not last, data_state
        return batch

    def _load_ahead(self) -> Future[tuple[Any, bool, dict[str, Any]]] | None:
        return None if self._is_serial else self._pool.submit(self._load_next)

    def _wait_for_load(self, stall_seconds: float) -> bool:
        """Wait for the pending load, and return False if it was abandoned."""
        while self._next is not None and not wait([self._next], stall_seconds).done:
            if self._is_stopping():
                return False
        return True

    def _load_next(self) -> tuple[Any, bool, dict[str, Any]]:
        """Load a micro-batch and return it with its `is_last` flag and the data source's state."""
        batch = next(self._batches, None)  # None after the last step
        last = next(self._is_last_flags, True)
        return batch, last, self._task.samples.state_dict() if self._task.samples else {}


def _iter_micro_batches(engine: Engine, step: int, position: int) -> Iterator[tuple[range, bool]]:
    """Yield the output of `Engine.iter_micro_batches` for `step` and all later steps."""
    for start in range(engine.config.num_steps - step):
        yield from engine.iter_micro_batches(position + start * engine.config.batch_size)


def _load_batches(
    task: Task, numbers: Iterator[range], workers: int, cleanup: ExitStack
) -> Iterator[Any]:
    """Load the given micro-batches in order.

    Forked workers cannot use the GPU. If it computes the features, they only decode the clips.
    """
    samples = task.samples
    if not isinstance(samples, OrderedSamples) or not samples.decoding_workers:
        return map_in_workers(task.batch, numbers, workers, cleanup)

    def encode(indices: range, clips: Mapping[int, CaptionedClip]) -> Any:
        samples.decoded = clips
        return task.batch(indices)

    to_decode, to_encode = tee(numbers)
    decoded = map_in_workers(samples.decode, to_decode, samples.decoding_workers, cleanup)
    return map(encode, to_encode, decoded)
