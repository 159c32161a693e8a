"""Load the next micro-batch in the background while the model is training.

A background thread either builds the micro-batches itself or collects them from `num_workers`
worker processes. On CUDA, the thread also uploads them.
"""

from __future__ import annotations

import gc
import os
import pickle
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from itertools import tee
from multiprocessing.util import Finalize
from typing import Any, Final, Self

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from demo_t2v.core.devices import is_thread_safe, set_process_device
from demo_t2v.core.messages import inform, warn_once
from demo_t2v.core.operating_system import (
    IS_FORK_SAFE,
    SHUTDOWN_SIGNALS,
    block_shutdown_signals,
    exit_with_parent,
    unblock_shutdown_signals,
)
from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.training.data.loader_stream import LoaderStream
from demo_t2v.training.data.samples import OrderedSamples
from demo_t2v.training.distributed.base import Engine
from demo_t2v.training.task import Task

_STALL_SECONDS: Final = 3.0
"""How long a run that is stopping waits for a micro-batch."""
_SERIAL_STALL_SECONDS: Final = 30.0
"""The same if the device is not thread-safe, so that a slow load ends before the run is saved."""
_DATA_ERRORS: Final = (ValueError, OSError)
"""Exception types that indicate a problem with the user's data."""
_SHARED_MEMORY_RESERVE: Final = 256 << 20
"""Bytes of /dev/shm to leave for NCCL and the other workers."""
_EXIT_SECONDS: Final = 2.0
"""Time for the workers to exit before they are killed."""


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
        self._stream = LoaderStream(engine.device) if engine.device.type == "cuda" else None
        self._pool = ThreadPoolExecutor(1, "data", self._init_thread)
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
        return self._stream.receive(batch) if self._stream else batch

    def _init_thread(self) -> None:
        set_process_device()  # a new thread would otherwise use the first GPU
        if self._stream:
            self._stream.activate()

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
        if self._stream:
            batch = self._stream.upload(batch)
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


def map_in_workers(
    load: Callable[[range], Any],
    numbers: Iterator[range],
    workers: int,
    cleanup: ExitStack | None = None,
) -> Iterator[Any]:
    """Return `map(load, numbers)`, computed ahead by `workers` processes if this system can.

    The workers stop when `cleanup` is closed, the iterator is dropped, or the program exits.
    """
    if not workers:
        return map(load, numbers)
    if not IS_FORK_SAFE:
        inform("Loading data in a thread, because `num_workers` is only supported on Linux.")
        return map(load, numbers)
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # silences the fork warning
    is_main_thread = threading.current_thread() is threading.main_thread()
    loader: DataLoader[Any] = DataLoader(
        _Results(load),  # type: ignore[arg-type]
        batch_size=None,
        sampler=numbers,
        num_workers=workers,
        collate_fn=_pack,
        worker_init_fn=partial(_init_worker, is_main_thread),
        multiprocessing_context="fork",  # avoids pickling the task
        generator=torch.Generator(),
    )
    # Stop the workers from garbage-collecting objects inherited from the parent. The destructor of
    # a process group's store would try to join a thread that does not exist in the worker, which
    # would abort the worker.
    frozen = gc.get_freeze_count() > 0  # the caller may have frozen the GC for its own forks
    gc.freeze()
    try:
        with block_shutdown_signals():  # until the workers ignore them
            packed = iter(loader)  # forks the workers
    except OSError as error:  # the locks of the workers' queues need /dev/shm
        warn_once(
            f"Loading data in a thread, because the workers could not start ({error.strerror}). "
            "Reduce `num_workers`, or give the container a larger --shm-size."
        )
        return map(load, numbers)
    finally:
        if not frozen:
            gc.unfreeze()
    results = (_unpack(result) for result in packed)
    # On exit, this runs before multiprocessing closes its queues and waits for its children.
    stop = Finalize(results, stop_workers, (packed,), exitpriority=20)
    if cleanup is not None:
        cleanup.callback(stop)
    return results


def stop_workers(iterator: Any) -> None:
    """Stop the workers of a DataLoader iterator, even if they are stuck.

    PyTorch has no API for this. It would send SIGTERM, which the workers ignore.
    """
    if iterator._worker_pids_set:  # otherwise PyTorch raises an error for a killed worker
        iterator._worker_pids_set = False
        torch._C._remove_worker_pids(id(iterator))
    shutdown = threading.Thread(target=iterator._shutdown_workers, daemon=True)
    with suppress(RuntimeError):  # Python 3.12 cannot start a thread while it exits
        shutdown.start()
        shutdown.join(_EXIT_SECONDS)
    for worker in iterator._workers:
        worker.kill()
    for worker in iterator._workers:
        worker.join(_EXIT_SECONDS)
    iterator._worker_result_queue._writer.close()  # wakes a thread that waits for a result
    if shutdown.is_alive():  # it refers to the model, which it must not free while Python exits
        shutdown.join(_EXIT_SECONDS)


@dataclass(frozen=True)
class _Results:
    """Exposes a function as a DataLoader dataset whose keys are ranges of sample indices."""

    load: Callable[[range], Any]

    def __getitem__(self, numbers: range) -> Any:
        try:
            return self.load(numbers)
        except _DATA_ERRORS as error:  # DataLoader would add a traceback to a raised error
            return error


def _pack(result: Any) -> Tensor | bytes:
    """Serialize a result into shared memory, or into bytes for the slower pipe if it does not fit.

    DataLoader would share the tensors in a background thread, where an error drops the result and
    leaves the trainer waiting forever.
    """
    data = pickle.dumps(result, pickle.HIGHEST_PROTOCOL)
    with suppress(OSError, RuntimeError):  # another process may take the space first
        if shutil.disk_usage("/dev/shm").free > len(data) + _SHARED_MEMORY_RESERVE:
            tensor = torch.frombuffer(bytearray(data), dtype=torch.uint8)
            tensor.share_memory_()  # type: ignore[no-untyped-call]
            return tensor
    return data


def _unpack(packed: Tensor | bytes) -> Any:
    result = pickle.loads(packed.numpy().data if isinstance(packed, Tensor) else packed)
    if isinstance(result, _DATA_ERRORS):
        raise result
    return result


def _init_worker(is_forked_by_main_thread: bool, _: int) -> None:
    """Ignore signals to the whole job, because the trainer needs its workers to finish the step."""
    for signum in SHUTDOWN_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    unblock_shutdown_signals()
    if is_forked_by_main_thread:  # another thread may end before the run does
        exit_with_parent()
