"""End a training process in which no step finishes within `stall_timeout`."""

from __future__ import annotations

import sys
import threading
import traceback
from typing import Final, Self

from demo_t2v.core.launch import describe_rank, get_world_size
from demo_t2v.core.signals import exit_by_force, may_exit_by_force
from demo_t2v.training.checkpointing import CheckpointManager

_TICK_SECONDS: Final = 0.25


class StallWatchdog:
    """Context manager that exits with code 1 if `report_step` is not called for `timeout` seconds.

    The time counts from the first call. A host program, such as a Jupyter kernel, is never ended.
    The watchdog reads no files and uses no process group, because either may be what has stalled.
    """

    def __init__(self, timeout: float | None, checkpoints: CheckpointManager) -> None:
        self._timeout = timeout
        self._checkpoints = checkpoints
        self._step: int | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="watchdog", daemon=True)

    def __enter__(self) -> Self:
        if self._timeout is not None and may_exit_by_force():
            self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def report_step(self, step: int) -> None:
        """Restart the countdown, because `step` has finished."""
        self._step = step

    def stop(self) -> None:
        """Stop watching. If the process is already being ended, this call does not return."""
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join()

    def _watch(self) -> None:
        """Count ticks instead of reading a clock, which keeps running while a job is suspended."""
        assert self._timeout is not None
        seen = None
        idle_ticks = 0
        while not self._stopped.wait(_TICK_SECONDS):
            step = self._step
            idle_ticks = idle_ticks + 1 if step is not None and step == seen else 0
            seen = step
            if idle_ticks * _TICK_SECONDS >= self._timeout:
                exit_by_force(1, f"{_format_stacks()}demo-t2v: {self._describe_stall()}\n")

    def _describe_stall(self) -> str:
        cause = " Another rank may be the cause." if get_world_size() > 1 else ""
        latest = self._checkpoints.latest
        saved = f"The last checkpoint is {latest}" if latest else "There is no checkpoint yet"
        return (
            f"Training stalled: {describe_rank()} has finished no step for {self._timeout:g} s "
            f"(`stall_timeout`) after step {self._step}.{cause} {saved}. If the stacks above show "
            "only slow work, such as a checkpoint, validation or previews, raise `stall_timeout`."
        )


def _format_stacks() -> str:
    """Format the stacks of the other threads without source lines, which are read from disk."""
    frames = sys._current_frames()
    lines = []
    for thread in reversed(threading.enumerate()):  # the main thread comes last
        if thread is threading.current_thread() or thread.ident not in frames:
            continue
        lines.append(f"Stack of {thread.name} on {describe_rank()} (most recent call last):\n")
        for frame, number in reversed([*traceback.walk_stack(frames[thread.ident])]):
            code = frame.f_code
            lines.append(f'  File "{code.co_filename}", line {number}, in {code.co_name}\n')
    return "".join(lines)
