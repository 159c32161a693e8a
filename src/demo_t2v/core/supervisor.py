"""Wait for the processes of a distributed run, and stop them together."""

from __future__ import annotations

import logging
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from demo_t2v.core.signals import StopRequest, kill_processes, list_descendants

POLL_SECONDS: Final = 0.05
_REPORT_SECONDS: Final = 2.0
"""Time for the other processes to report an error after one has failed."""
_TERMINATE_SECONDS: Final = 30.0
_log = logging.getLogger(__name__)

Processes = Sequence[subprocess.Popen[Any]]


def supervise(
    processes: Processes,
    request: StopRequest,
    is_abandoned: Callable[[], bool] = lambda: False,
    first_rank: int | None = None,
) -> int:
    """Forward a deferred signal to the processes, wait for them, and return the run's exit code.

    The processes may take any time to save a checkpoint. Only after one of them has exited with an
    error, or `is_abandoned` returns True, are the others terminated and finally killed. On several
    nodes, `first_rank` is the global rank of the first process.
    """
    descendants = []
    is_forwarded = False
    while True:
        codes = [process.poll() for process in processes]
        if any(codes) or None not in codes or is_abandoned():
            break
        if request.signum and not is_forwarded:
            is_forwarded = True
            for process in _list_running(processes):
                with suppress(ValueError):  # Windows delivers Ctrl-C to all processes itself
                    process.send_signal(request.signum)
            # This scan can be slow, and a Ctrl-C forwarded after it could count as a second one.
            for process in _list_running(processes):
                descendants += list_descendants(process.pid)
        time.sleep(POLL_SECONDS)
    _wait(processes, _REPORT_SECONDS)
    for process in _list_running(processes):
        descendants += list_descendants(process.pid)
        process.terminate()
    _wait(processes, _TERMINATE_SECONDS)
    kill_trees(processes)
    kill_processes(descendants)  # such as the compiler of an interrupted build
    if request.signum:
        return get_stop_code(processes, request.signum)
    code = min(filter(None, codes), default=0)
    if code < 0:
        name = f"Local rank {codes.index(code)}"
        if first_rank is not None:
            name = f"Rank {first_rank + codes.index(code)} on {socket.gethostname()}"
        _log.warning("%s was killed by signal %d.", name, -code)
        return 128 - code
    return code


def get_stop_code(processes: Processes, signum: int) -> int:
    """Return 128 plus the signal, unless the run finished anyway (0) or could not save (1)."""
    codes: set[int] = {process.returncode for process in processes}
    return max(codes) if codes <= {0, 1} else 128 + signum


def kill_trees(processes: Processes) -> None:
    """Kill the processes that are still running, along with their descendants."""
    for process in _list_running(processes):
        descendants = list_descendants(process.pid)
        process.kill()
        kill_processes(descendants)
    _wait(processes, _TERMINATE_SECONDS)


def _list_running(processes: Processes) -> Processes:
    return [process for process in processes if process.poll() is None]


def _wait(processes: Processes, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while _list_running(processes) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
