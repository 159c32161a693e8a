"""No thread refers to the task once its data loader workers have stopped."""

import threading
import time
from contextlib import ExitStack

from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter

from demo_t2v.training.data.prefetch import map_in_workers
from helpers.systems import needs_linux


@needs_linux("data loader workers")
def test_shutdown_thread_of_a_stuck_worker_is_joined(monkeypatch):
    def shut_down_slowly(iterator):
        if not threads:
            threads.append(threading.current_thread())
            iterator._workers[0].join()  # until it is killed
            time.sleep(0.1)
        shut_down(iterator)

    threads = []
    shut_down = _MultiProcessingDataLoaderIter._shutdown_workers
    monkeypatch.setattr(_MultiProcessingDataLoaderIter, "_shutdown_workers", shut_down_slowly)
    with ExitStack() as cleanup:
        results = map_in_workers(len, iter([range(2), range(3)]), 1, cleanup)
        assert next(results) == 2
    assert not threads[0].is_alive()
