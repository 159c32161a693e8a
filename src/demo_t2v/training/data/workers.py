"""Run a data loading function in forked worker processes."""

from __future__ import annotations

import gc
import os
import pickle
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from demo_t2v.core.messages import warn_once
from demo_t2v.core.operating_system import IS_FORK_SAFE, SHUTDOWN_SIGNALS, leave_process_group

_DATA_ERRORS: Final = (ValueError, OSError)
"""Exception types that indicate a problem with the user's data."""
_SHARED_MEMORY_RESERVE: Final = 256 << 20
"""Bytes of /dev/shm to leave for NCCL and the other workers."""


def map_in_workers(
    load: Callable[[range], Any], numbers: Iterator[range], workers: int
) -> Iterator[Any]:
    """Return `map(load, numbers)`, computed ahead by `workers` processes if this system can."""
    if not workers:
        return map(load, numbers)
    if not IS_FORK_SAFE:
        warn_once("Loading data in a thread, because `num_workers` is only supported on Linux.")
        return map(load, numbers)
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # silences the fork warning
    loader: DataLoader[Any] = DataLoader(
        _Results(load),  # type: ignore[arg-type]
        batch_size=None,
        sampler=numbers,
        num_workers=workers,
        collate_fn=_pack,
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
        return map(_unpack, iter(loader))  # forks the workers
    except OSError as error:  # the locks of the workers' queues need /dev/shm
        warn_once(
            f"Loading data in a thread, because the workers could not start ({error.strerror}). "
            "Reduce `num_workers`, or give the container a larger --shm-size."
        )
        return map(load, numbers)
    finally:
        if not frozen:
            gc.unfreeze()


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


def _init_worker(_: int) -> None:
    """Move a data loader worker into its own OS process group.

    This keeps signals sent to the trainer's process group from reaching the worker, so that the
    trainer can shut the worker down itself. The worker's default signal handlers are also restored,
    because PyTorch uses SIGTERM to stop workers that do not exit in time.
    """
    leave_process_group()
    for signum in SHUTDOWN_SIGNALS:
        signal.signal(signum, signal.SIG_DFL)
