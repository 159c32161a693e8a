"""Load the next micro-batch in the background while the model is training.

A background thread either builds the micro-batches itself or collects them from `num_workers`
worker processes.
"""

from __future__ import annotations

import gc
import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final, Self

import torch
from torch.utils.data import DataLoader

from demo_t2v.core.messages import warn_once
from demo_t2v.core.operating_system import IS_FORK_SAFE, SHUTDOWN_SIGNALS, leave_process_group
from demo_t2v.training.distributed.base import Engine
from demo_t2v.training.task import Task

_DATA_ERRORS: Final = (ValueError, OSError)
"""Exception types that indicate a problem with the user's data."""


class Prefetcher:
    """Provides this rank's micro-batches from a given step onward, loading one batch ahead.

    Use this class as a context manager. On exit, it waits for any pending load to finish. If a
    micro-batch fails to load, the error is not raised until that micro-batch is requested.
    """

    def __init__(self, engine: Engine, step: int, position: int) -> None:
        self._task, workers = engine.task, engine.config.num_workers
        if workers and not IS_FORK_SAFE:
            warn_once("Loading data in a thread, because `num_workers` is only supported on Linux.")
            workers = 0
        numbers = (numbers for numbers, _ in _iter_micro_batches(engine, step, position))
        self._is_last_flags = (last for _, last in _iter_micro_batches(engine, step, position))
        self._batches = (
            _load_with_workers(self._task, numbers, workers)
            if workers
            else map(self._task.batch, numbers)
        )
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="data")
        self._mid_step = False
        self.waited = 0.0
        """Seconds spent waiting for data."""
        self.data_state: dict[str, Any] = {}
        """State of the data source after the most recently returned micro-batch."""
        self._next = self._pool.submit(self._load_next)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.shutdown(cancel_futures=True)
        self._batches = iter(())  # dropping the iterator shuts down the workers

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
        batch, last, data_state = self._next.result()
        self.waited += time.monotonic() - start
        self._next = self._pool.submit(self._load_next)
        self._mid_step, self.data_state = not last, data_state
        return batch

    def _load_next(self) -> tuple[Any, bool, dict[str, Any]]:
        """Load a micro-batch and return it with its `is_last` flag and the data source's state."""
        batch, last = (
            next(self._batches, None),
            next(self._is_last_flags, True),
        )  # None after the last step
        if isinstance(batch, _DATA_ERRORS):
            raise batch
        return batch, last, self._task.samples.state_dict() if self._task.samples else {}


def _iter_micro_batches(engine: Engine, step: int, position: int) -> Iterator[tuple[range, bool]]:
    """Yield the output of `Engine.iter_micro_batches` for `step` and all later steps."""
    for start in range(engine.config.num_steps - step):
        yield from engine.iter_micro_batches(position + start * engine.config.batch_size)


@dataclass(frozen=True)
class _TaskDataset:
    """Exposes a task as a DataLoader dataset whose keys are ranges of sample indices."""

    task: Task

    def __getitem__(self, numbers: range) -> Any:
        try:
            return self.task.batch(numbers)
        except _DATA_ERRORS as error:  # DataLoader would add a traceback to a raised error
            return error


def _load_with_workers(task: Task, numbers: Iterator[range], workers: int) -> Iterator[Any]:
    """Load the given micro-batches in order, using forked worker processes."""
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # silences the fork warning
    loader: DataLoader[Any] = DataLoader(
        _TaskDataset(task),  # type: ignore[arg-type]
        batch_size=None,
        sampler=numbers,
        num_workers=workers,
        collate_fn=_identity,
        worker_init_fn=_init_worker,
        multiprocessing_context="fork",  # avoids pickling the task
        generator=torch.Generator(),
    )
    # Stop the workers from garbage-collecting objects inherited from the parent. The destructor of
    # a process group's store would try to join a thread that does not exist in the worker, which
    # would abort the worker.
    frozen = gc.get_freeze_count() > 0  # the caller may have frozen the GC for its own forks
    gc.freeze()
    try:
        return iter(loader)  # forks the workers
    finally:
        if not frozen:
            gc.unfreeze()


def _identity(batch: Any) -> Any:
    return batch


def _init_worker(_: int) -> None:
    """Move a data loader worker into its own OS process group.

    This keeps signals sent to the trainer's process group from reaching the worker, so that the
    trainer can shut the worker down itself. The worker's default signal handlers are also restored,
    because PyTorch uses SIGTERM to stop workers that do not exit in time.
    """
    leave_process_group()
    for signum in SHUTDOWN_SIGNALS:
        signal.signal(signum, signal.SIG_DFL)
