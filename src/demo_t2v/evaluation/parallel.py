"""Parallel map over worker processes."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from typing import Final, TypeVar

from demo_t2v.core.operating_system import MAX_POOL_SIZE, shield_new_processes

MIN_ITEMS_PER_PROCESS: Final = 16
"""Minimum number of items per worker process, so that each process is worth its startup cost."""

T = TypeVar("T")
R = TypeVar("R")


def map_in_processes(function: Callable[[T], R], items: Sequence[T], processes: int) -> Iterator[R]:
    """Apply `function` to the items in parallel and yield the results in order."""
    processes = min(processes, len(items) // MIN_ITEMS_PER_PROCESS, MAX_POOL_SIZE)
    if processes < 2:
        yield from map(function, items)
        return
    # Workers run faster if each is limited to a single BLAS thread.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    pool = ProcessPoolExecutor(processes, get_context("spawn"))
    try:
        with shield_new_processes():  # Ctrl-C reaches only the parent, which stops the workers
            results = pool.map(function, items)
        yield from results
    finally:
        pool.shutdown(cancel_futures=True)
