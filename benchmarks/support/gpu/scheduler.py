"""Run the sides in parallel processes, and let one at a time have the machine to itself.

A process sends JSON lines on stdout (see `session.py`). When it asks for a turn, all other
processes are paused, and it receives a line on stdin. Only a process that has entered the
background to compile is not paused.
"""

from __future__ import annotations

import json
import os
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

import psutil

from support.gpu.settings import ROOT, Settings
from support.gpu.sides import SECONDS_PER_PART, Side

_TURN_VRAM: Final = 20
"""GiB that are kept free for the activations of the side that is being timed."""
_DRAIN_SECONDS: Final = 0.5
"""Time for the GPU to finish the work that paused processes have submitted."""
_LOG_LINES: Final = 40
_ALTERNATING_FRACTION: Final = 0.9
"""After this fraction of the time limit, a side stops waiting for the rest of its group."""


@dataclass
class Outcome:
    """The results of a side, including those that arrived before it failed."""

    side: str
    status: str = "not started"
    detail: str = ""
    seconds: float = 0.0
    """Running time, without the time spent paused or waiting for a turn."""
    rows: list[dict[str, Any]] = field(default_factory=list)


def run_sides(
    sides: Sequence[Side],
    settings: Settings,
    seconds: float,
    vram: float,
    save: Callable[[list[Outcome]], None],
) -> list[Outcome]:
    """Run the sides for at most `seconds` on a GPU with `vram` GiB, and save after every result."""
    scheduler = _Scheduler(sides, settings, seconds, vram, save)
    try:
        with suppress(KeyboardInterrupt):
            scheduler.run()
    finally:
        for worker in list(scheduler.workers):
            scheduler.end(worker, "stopped", "The benchmark ended first. Raise --seconds.")
    return scheduler.outcomes


class _Worker:
    """The process of one side, with its descendants."""

    def __init__(self, side: Side, outcome: Outcome, settings: Settings) -> None:
        self.side = side
        self.outcome = outcome
        self.is_waiting = False
        self.is_in_background = False
        self.round: int | None = None
        """The round of the most recently requested turn, if that turn belongs to one."""
        self.paused: list[psutil.Process] = []
        self.messages: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        folder = Path(settings.folder, side.name)
        folder.mkdir()
        self.log = folder / "log.txt"
        request = json.dumps([side.function, side.options, asdict(settings)])
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "support.gpu.session", request],
                cwd=folder,
                env=_build_environment(settings),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                bufsize=0,
            )
        self.reader = threading.Thread(target=self._read_messages, daemon=True)
        self.reader.start()

    def _read_messages(self) -> None:
        with self.process.stdout as lines:
            for line in lines:
                self.messages.put(json.loads(line))

    def pause(self) -> None:
        """Suspend each process before listing its children, so that no new child is missed."""
        if self.paused or self.process.poll() is not None:
            return
        remaining = [psutil.Process(self.process.pid)]
        while remaining:
            process = remaining.pop()
            with suppress(psutil.Error):
                process.suspend()
                self.paused.append(process)
                remaining += process.children()

    def resume(self) -> None:
        while self.paused:
            with suppress(psutil.Error):
                self.paused.pop().resume()

    def start_turn(self) -> None:
        self.is_waiting = False
        self.resume()
        with suppress(OSError):  # the scheduler notices if the process has exited
            self.process.stdin.write(b"\n")

    def kill(self) -> None:
        self.pause()
        for process in self.paused:
            with suppress(psutil.Error):
                process.kill()
        self.process.wait()
        self.process.stdin.close()

    def read_log(self) -> str:
        return "\n".join(self.log.read_text("utf-8", "replace").splitlines()[-_LOG_LINES:])


class _Scheduler:
    """Starts sides while they fit, grants their turns, and enforces the time limits."""

    def __init__(
        self,
        sides: Sequence[Side],
        settings: Settings,
        seconds: float,
        vram: float,
        save: Callable[[list[Outcome]], None],
    ) -> None:
        self.settings = settings
        self.seconds = seconds
        self.vram = vram
        self.save = save
        self.outcomes = [Outcome(side.name) for side in sides]
        self.pending: list[tuple[Side, Outcome]] = []
        for side, outcome in zip(sides, self.outcomes, strict=True):
            if side.turn_vram > vram:
                outcome.status, outcome.detail = "skipped", "Use a GPU with more VRAM."
            else:
                self.pending.append((side, outcome))
        self.workers: list[_Worker] = []
        self.timed: _Worker | None = None
        self.started = time.monotonic()
        # A longer time limit is meant for a slower machine, so it extends each side's timeout too.
        parts = {side.part for side in sides[1:]}
        self.patience = max(1.0, seconds / SECONDS_PER_PART / max(1, len(parts)))

    def run(self) -> None:
        previous = self.started
        while (self.pending or self.workers) and previous - self.started < self.seconds:
            if self.timed is None:
                self._start_next_turn()
            time.sleep(0.05)
            now = time.monotonic()
            for worker in list(self.workers):
                if not (worker.paused or worker.is_waiting):
                    worker.outcome.seconds += now - previous
                self._check(worker)
            previous = now

    def _start_next_turn(self) -> None:
        """Give a waiting side its turn. If no side can have one, let all of them prepare."""
        waiting = self._choose_next()
        if waiting is None:
            for worker in self.workers:
                worker.resume()
            while self.pending and self._fits(self.pending[0][0]):
                self.workers.append(_Worker(*self.pending.pop(0), self.settings))
            return
        others = [
            worker for worker in self.workers if not (worker is waiting or worker.is_in_background)
        ]
        were_running = any(not (worker.paused or worker.is_waiting) for worker in others)
        for worker in others:
            worker.pause()
        if were_running and not self.settings.is_small:
            time.sleep(_DRAIN_SECONDS)
        self._announce(waiting, "timing")
        self.timed = waiting
        waiting.start_turn()

    def _choose_next(self) -> _Worker | None:
        """Return the first waiting side whose round has come and whose turn fits in the VRAM."""
        due = [worker for worker in self.workers if worker.is_waiting and self._is_due(worker)]
        free = self.vram - sum(worker.side.vram for worker in self.workers)
        if fitting := [worker for worker in due if worker.side.turn_vram <= max(0, free)]:
            return fitting[0]
        # If all sides wait, no VRAM will become free.
        return due[0] if due and all(worker.is_waiting for worker in self.workers) else None

    def _is_due(self, worker: _Worker) -> bool:
        is_late = time.monotonic() - self.started > _ALTERNATING_FRACTION * self.seconds
        if worker.round is None or is_late:
            return True
        rounds = [other.round for other in self.workers if other.side.group == worker.side.group]
        return all(index is not None and index >= worker.round for index in rounds)

    def _fits(self, side: Side) -> bool:
        needed = sum(worker.side.vram for worker in self.workers) + side.vram + _TURN_VRAM
        has_core = len(self.workers) < (os.cpu_count() or 1)
        return not self.workers or (has_core and needed <= self.vram)

    def _check(self, worker: _Worker) -> None:
        """Handle a side's messages, and end the side if it is done, has crashed or is too slow."""
        code = worker.process.poll()
        if code is not None:
            worker.reader.join(timeout=1)  # its last messages may still be in the pipe
        while not worker.messages.empty():
            match worker.messages.get():
                case {"event": "ready", "round": index}:
                    worker.is_waiting, worker.is_in_background, worker.round = True, False, index
                    self._release(worker)
                case {"event": "background"}:
                    worker.is_in_background = True
                    worker.resume()
                    self._release(worker)
                case {"event": "released"}:
                    self._release(worker)
                case {"event": "result", "row": row}:
                    worker.outcome.rows.append(row)
                    self.save(self.outcomes)
                case {"event": "finished" | "skipped" | "failed" as status, "detail": detail}:
                    self.end(worker, status, detail)
                    return
        if code is not None:
            self.end(worker, "failed", f"Exit code {code}.\n{worker.read_log()}")
        elif worker.outcome.seconds > worker.side.timeout * self.patience:
            self.end(worker, "timed out", f"Raise --seconds.\n{worker.read_log()}")

    def end(self, worker: _Worker, status: str, detail: str) -> None:
        worker.kill()
        worker.outcome.status = status
        worker.outcome.detail = detail
        self.workers.remove(worker)
        self._release(worker)
        self._announce(worker, status)
        self.save(self.outcomes)

    def _release(self, worker: _Worker) -> None:
        if self.timed is worker:
            self.timed = None

    def _announce(self, worker: _Worker, event: str) -> None:
        elapsed = time.monotonic() - self.started
        print(f"{elapsed:4.0f} s  {worker.side.name}: {event}", file=sys.stderr, flush=True)


def _build_environment(settings: Settings) -> dict[str, str]:
    """Return the environment of a side, which runs in another working directory."""
    inherited = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    paths = [ROOT / "benchmarks", *(Path(path).resolve() for path in inherited)]
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join(map(str, paths)),
        # DeepSpeed needs `ninja`, which is installed next to the interpreter.
        "PATH": os.pathsep.join([os.environ["PATH"], str(Path(sys.executable).parent)]),
        "HF_HUB_OFFLINE": "1",
    }
    # A side that is killed while it builds an extension would leave a lock in the user's cache.
    environment.setdefault("TORCH_EXTENSIONS_DIR", str(Path(settings.folder, "extensions")))
    if settings.is_small:
        environment |= {"CUDA_VISIBLE_DEVICES": "", "DS_ACCELERATOR": "cpu"}
    return environment
