"""Run a data loading function in forked worker processes."""

from __future__ import annotations

import gc
import os
import pickle
import shutil
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.util import Finalize
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from demo_t2v.core.messages import warn_once
from demo_t2v.core.operating_system import (
    IS_FORK_SAFE,
    SHUTDOWN_SIGNALS,
    block_shutdown_signals,
    exit_with_parent,
    unblock_shutdown_signals,
)

_DATA_ERRORS: Final = (ValueError, OSError)
"""Exception types that indicate a problem with the user's data."""
_SHARED_MEMORY_RESERVE: Final = 256 << 20
"""Bytes of /dev/shm to leave for NCCL and the other workers."""
_EXIT_SECONDS: Final = 2.0
"""Time for the workers to exit before they are killed."""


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
        warn_once("Loading data in a thread, because `num_workers` is only supported on Linux.")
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
