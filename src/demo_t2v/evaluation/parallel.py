"""Parallel map over worker processes."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from typing import Final, TypeVar

MIN_ITEMS_PER_PROCESS: Final = 16
"""Minimum number of items per worker process, so that each process is worth its startup cost."""

T = TypeVar("T")
R = TypeVar("R")


def map_in_processes(function: Callable[[T], R], items: Sequence[T], processes: int) -> Iterator[R]:
    """Apply `function` to the items in parallel and yield the results in order."""
    processes = min(processes, len(items) // MIN_ITEMS_PER_PROCESS)
    if processes < 2:
        yield from map(function, items)
        return
    # Workers run faster if each is limited to a single BLAS thread.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    pool = ProcessPoolExecutor(processes, get_context("spawn"))
    try:
        # Workers inherit the signal mask, so Ctrl-C reaches only the parent process, which then
        # stops the workers.
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            results = pool.map(function, items)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
        yield from results
    finally:
        pool.shutdown(cancel_futures=True)
