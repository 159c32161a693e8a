"""Stop a process on one of the `SHUTDOWN_SIGNALS`, either at once or after it has saved its work.

A signal often arrives twice, because it is sent to a process group and a launcher also forwards it.
Only the first signal counts, except that a second Ctrl-C ends the process without saving.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Any, Final, NoReturn

import psutil

from demo_t2v.core.launch import get_world_size
from demo_t2v.core.operating_system import (
    SHUTDOWN_SIGNALS,
    call_after_fork,
    unblock_shutdown_signals,
)

DUPLICATE_SECONDS: Final = 1.0
"""A SIGINT that follows the first one within this time counts as the same Ctrl-C."""
_TICK_SECONDS: Final = 0.1
_SHOW_CURSOR: Final = "\x1b[?25h"
_ERASE_PROGRESS_BAR: Final = "\r\x1b[J"


class StopSignal(KeyboardInterrupt):
    """Raised in the main thread when a signal stops the process."""

    def __init__(self, signum: int) -> None:
        super().__init__(signum)
        self.signum = signum


class StopRequest:
    """A signal handler that records the first signal, and raises StopSignal unless deferred."""

    def __init__(self, is_deferred: bool = False) -> None:
        self.signum = 0
        """The first signal, or 0 if there was none."""
        self.is_deferred = is_deferred
        """True while the program polls `signum`, so that it can choose when to stop."""
        self.has_raised = False

    def __call__(self, signum: int, _: FrameType | None) -> None:
        if self.signum:
            return
        self.signum = signum
        if not self.is_deferred:
            self.has_raised = True
            # Python discards an exception in a finalizer or a fork hook, and prints a traceback.
            sys.unraisablehook = lambda _: None
            raise StopSignal(signum)


def _find_request() -> StopRequest | None:
    """Return the request that `stop_on_signals` has installed, if any."""
    handlers = map(signal.getsignal, SHUTDOWN_SIGNALS)
    return next((handler for handler in handlers if isinstance(handler, StopRequest)), None)


def may_exit_by_force() -> bool:
    """Return True inside `stop_on_signals`, where the process exists only to run a command."""
    return _find_request() is not None


@contextmanager
def prefer_stop_signal() -> Iterator[None]:
    """Raise StopSignal again if it caused another error, as an interrupted import often does."""
    try:
        yield
    except Exception:
        if (request := _find_request()) and request.has_raised:
            raise StopSignal(request.signum) from None
        raise


@contextmanager
def stop_on_signals(timeout: float = 10.0) -> Iterator[None]:
    """Raise StopSignal on the first signal. Use this only in a program's entry point.

    The process and its children are ended by force after a second Ctrl-C, or `timeout` seconds
    after the signal. The time during which the stop is deferred does not count.
    """
    request = StopRequest()
    reader, writer = socket.socketpair()
    writer.setblocking(False)
    watchdog = threading.Thread(target=_enforce_stop, args=(request, reader, timeout), daemon=True)
    watchdog.start()
    previous_wakeup = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    call_after_fork(_reset_forked_process)
    previous = _install(request)
    try:
        unblock_shutdown_signals()
        with prefer_stop_signal():
            yield
    finally:
        for signum, handler in previous.items():
            signal.signal(signum, signal.SIG_IGN if request.signum else handler)
        if request.signum:
            writer.detach()  # keep the watchdog, because Python waits for stuck threads on exit
        else:
            signal.set_wakeup_fd(previous_wakeup)
            writer.close()


@contextmanager
def stop_unless_hosted(program: str, timeout: float = 10.0) -> Iterator[None]:
    """Apply `stop_on_signals` if the process exists only to run the script or module `program`.

    A host program, such as a Jupyter kernel, is never ended by force and gets its handlers back.
    """
    started, *args = sys.orig_argv[-len(sys.argv) :] or [""]  # a host replaces only `sys.argv`
    has_process_args = args == sys.argv[1:]
    name = Path(started.removeprefix("-m")).stem.replace("-", "_")
    if threading.current_thread() is not threading.main_thread():
        yield
    elif (has_process_args and name == program) or get_world_size() > 1:  # see `exit_process`
        with stop_on_signals(timeout):
            yield
    else:
        handler = signal.getsignal(signal.SIGTERM)  # None if it was installed from C
        try:
            yield
        finally:
            # `watch_signals` keeps ignoring a repeated SIGTERM, which only a wrapper script needs.
            if handler is not None and not has_process_args:
                signal.signal(signal.SIGTERM, handler)


def _reset_forked_process() -> None:
    """Keep a signal to a forked process, as from `Pool.terminate`, from stopping its parent."""
    for signum in SHUTDOWN_SIGNALS:
        if isinstance(request := signal.getsignal(signum), StopRequest):
            signal.set_wakeup_fd(-1)
            if not request.is_deferred:
                signal.signal(signum, signal.SIG_DFL)


def _enforce_stop(request: StopRequest, signals: socket.socket, timeout: float) -> None:
    """End the process if it does not stop by itself.

    Python cannot run a handler while the main thread is in native code, such as a collective
    operation, so this thread reads the signals from the wakeup socket. It counts idle ticks instead
    of reading a clock, so that a duplicate that is read late is still recognized.
    """
    first_ticks: dict[int, int] = {}
    tick = 0
    overdue_ticks = 0
    while overdue_ticks * _TICK_SECONDS < timeout:
        try:
            received = signals.recv(1)
        except TimeoutError:
            tick += 1
            if not request.is_deferred:
                overdue_ticks += 1
            continue
        if not received:
            signals.close()
            return
        signum = received[0]
        if signum in SHUTDOWN_SIGNALS:
            signals.settimeout(_TICK_SECONDS)
            seconds = (tick - first_ticks.setdefault(signum, tick)) * _TICK_SECONDS
            if signum == signal.SIGINT and seconds >= DUPLICATE_SECONDS:
                break
    exit_by_force(128 + next(iter(first_ticks)))


def exit_by_force(code: int, message: str = "") -> NoReturn:
    """Write `message` to stderr, and end this process and its descendants without any cleanup."""
    descendants = list_descendants(os.getpid())
    if os.isatty(2):  # a progress bar may have hidden the cursor
        message = _SHOW_CURSOR + (_ERASE_PROGRESS_BAR + message if message else "\n")
    if message:
        text = message.encode(errors="backslashreplace")
        writer = threading.Thread(target=os.write, args=(2, text), daemon=True)
        with suppress(RuntimeError):  # Python 3.12 cannot start a thread while it exits
            writer.start()
            writer.join(1)  # the write blocks if the terminal or the file server has stalled
    kill_processes(descendants)  # last, because the main thread reacts to the death of a worker
    os._exit(code)


@contextmanager
def watch_signals() -> Iterator[StopRequest]:
    """Yield the request of `stop_on_signals`, which the caller may defer until the block ends.

    A program that uses this package as a library gets a request that is already deferred. A second
    Ctrl-C then goes to that program's own handler.
    """
    if installed := _find_request():
        try:
            yield installed
        finally:
            installed.is_deferred = False
        return
    request = StopRequest(is_deferred=True)
    first_times: dict[int, float] = {}

    def handle(signum: int, frame: FrameType | None) -> None:
        request(signum, frame)
        seconds = time.monotonic() - first_times.setdefault(signum, time.monotonic())
        if signum == signal.SIGINT and seconds >= DUPLICATE_SECONDS:
            signal.signal(signum, previous[signum])
            signal.raise_signal(signum)

    previous = _install(handle) if threading.current_thread() is threading.main_thread() else {}
    try:
        yield request
    finally:
        for signum, handler in previous.items():
            may_repeat = signum == signal.SIGTERM and signum in first_times
            signal.signal(signum, signal.SIG_IGN if may_repeat else handler)


def _install(handler: Any) -> dict[int, Any]:
    """Handle the signals that are not ignored (as by `nohup`), and return the previous handlers."""
    return {
        signum: signal.signal(signum, handler)
        for signum in SHUTDOWN_SIGNALS
        if signal.getsignal(signum) is not signal.SIG_IGN
    }


def list_descendants(pid: int) -> list[psutil.Process]:
    """List the children of a process recursively, or none if the process has exited."""
    try:
        return list(psutil.Process(pid).children(recursive=True))
    except psutil.Error:
        return []


def kill_processes(processes: Iterable[psutil.Process]) -> None:
    """Kill the processes that are still running."""
    for process in processes:
        with suppress(psutil.Error):
            process.kill()
