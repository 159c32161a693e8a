"""Work on videos in several processes."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from typing import Final, TypeVar

MIN_ITEMS_PER_PROCESS: Final = 16
"""At least so many items for each process that is started."""

T = TypeVar("T")
R = TypeVar("R")


def map_in_processes(function: Callable[[T], R], items: Sequence[T], processes: int) -> Iterator[R]:
    """The results in the order of the items."""
    processes = min(processes, len(items) // MIN_ITEMS_PER_PROCESS)
    if processes < 2:
        yield from map(function, items)
        return
    # For the new processes: several threads in each are slower than one.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    pool = ProcessPoolExecutor(processes, get_context("spawn"))
    try:
        # The new processes inherit the mask: Ctrl-C ends this one, which ends them.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            results = pool.map(function, items)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
        yield from results
    finally:
        pool.shutdown(cancel_futures=True)
