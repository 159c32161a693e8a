"""What ends a run before its last step, and how its processes agree on it."""

from __future__ import annotations

import json
import signal
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from traceback import clear_frames
from types import FrameType
from typing import Any, Self

from demo_t2v.core.launch import ENDING_SIGNALS
from demo_t2v.training.checkpointing import Checkpoints, Resume, TrainState
from demo_t2v.training.distributed.base import Engine


class ShutdownHandler:
    """A signal, an error, or a caller that takes no more log lines; a context manager.

    It handles ENDING_SIGNALS. A second SIGINT has the previous handler. A second SIGTERM is
    ignored, also while the program ends: launchers forward it to processes that have received it
    already.
    """

    def __init__(self, engine: Engine) -> None:
        self.agreed = False
        """Whether the run ends after this step, as all processes know."""
        self.signal = 0
        """A signal that some process has received; 0 without one."""
        self.error: Exception | None = None
        """An error of this process."""
        self.is_closed = False
        """Whether the caller takes no more lines; known in the main process."""
        self.failed = False
        """Whether some process has an error, so that the step does not count."""
        self._engine = engine
        self._batch: Any = None
        self._received: set[int] = set()
        self._previous: dict[int, Any] = {}

    def __enter__(self) -> Self:
        if threading.current_thread() is threading.main_thread():
            for kind in ENDING_SIGNALS:
                if signal.getsignal(kind) is not signal.SIG_IGN:
                    self._previous[kind] = signal.signal(kind, self._handle)
        return self

    def __exit__(self, *_: object) -> None:
        for kind, handler in self._previous.items():
            ending = kind == signal.SIGTERM and kind in self._received
            signal.signal(kind, signal.SIG_IGN if ending else handler)

    def _handle(self, kind: int, _: FrameType | None) -> None:
        self._received.add(kind)
        if kind == signal.SIGINT:
            signal.signal(kind, self._previous[kind])

    def micro_batches(self, step: Iterator[tuple[Any, bool]]) -> Iterator[tuple[Any, bool]]:
        """The micro-batches of a step, and whether each is the last one.

        Where the data fail, `error` is set and the micro-batch before is repeated: other processes
        wait for the gradients of this one. Raises the error where there is none before.
        """
        count = self._engine.config.gradient_accumulation
        for number in range(1, count + 1):
            try:
                if self.error is None:
                    self._batch, _ = next(step)
            except Exception as error:
                if self._batch is None:
                    raise
                self.error = error
            yield self._batch, number == count

    def fail(self, error: Exception) -> None:
        """End the run by an error of this process, whose last step can still be saved.

        Raises the error where other processes wait for this one: they cannot save anything.
        """
        if self._engine.world > 1:
            raise error
        self.error = error
        clear_frames(error.__traceback__)  # which hold the tensors of the step
        self._engine.zero_grad()

    def agree(self, figures: Mapping[str, float]) -> dict[str, float]:
        """The means of a step's figures over the processes, which learn what ends the run.

        Collective, once a step: a signal ends the run after the step in which it arrives.
        """
        flags = [float(kind in self._received) for kind in ENDING_SIGNALS]
        means = self._engine.mean(*figures.values(), *flags, float(self.error is not None))
        *signals, failed = means[len(figures) :]
        for kind, fraction in zip(ENDING_SIGNALS, signals, strict=True):
            if fraction > 0:
                self.signal = kind
        self.failed = failed > 0
        self.agreed = self.failed or self.signal > 0
        return dict(zip(figures, means, strict=False))


def find_reason(
    ending: ShutdownHandler,
    state: TrainState,
    checkpoints: Checkpoints,
    resume: Resume,
    trained: bool,
) -> tuple[str, int] | None:
    """Why a run is no success, and the exit code; None for a success.

    `trained`: whether this run has taken a step that was not skipped.
    """
    config = checkpoints.config

    def goes_on() -> str:
        good = checkpoints.find("auto")
        if good is None:
            return "the same command starts over"
        place = "there" if int(good.name) == state.step else good
        return (
            f"{'the same command' if resume == 'auto' else '--resume auto'} continues from {place}"
        )

    if ending.signal:
        name = signal.Signals(ending.signal).name
        return f"{name}: stopped after step {state.step}; {goes_on()}", 128 + ending.signal
    if ending.failed:
        return f"stopped after step {state.step}, as another process failed; {goes_on()}", 1
    problem = f"the loss is not finite after step {state.step}"
    if state.bad:
        first = state.step - state.bad + 1
        problem = f"loss or gradient was not finite in steps {first} to {state.step}"
        problem += " (max_bad_steps)" * (state.bad >= config.max_bad_steps)
    if checkpoints.is_ruined:
        losses = _compare_losses(config.log_dir / "metrics.jsonl", checkpoints.find("auto"))
        return f"{problem}; with a smaller lr than {config.lr:g}, {goes_on()}{losses}", 1
    if state.bad and not trained:
        return f"{problem}: the clips are damaged, or the weights that this run began with", 1
    if state.step < config.num_steps:
        return f"{problem}; with other clips it is finite, and {goes_on()}", 1
    if 2 * state.all_skipped > state.step:
        return (
            f"{state.all_skipped} of {state.step} steps were skipped, as loss or gradient was not "
            f"finite; what the others learned is in {checkpoints.find('auto')}, and --resume none "
            "starts over"
        ), 1
    return None


def _compare_losses(metrics: Path, checkpoint: Path | None) -> str:
    """The loss at a checkpoint beside the first one: it may have been too high for long."""
    if checkpoint is None or not metrics.exists():
        return ""
    lines = map(json.loads, metrics.read_text(encoding="utf-8").splitlines())
    until = int(checkpoint.name)
    losses = [line["loss"] for line in lines if "loss" in line and line["step"] <= until]
    if not losses:
        return ""
    beside = f"{losses[-1]:.3g} ({losses[0]:.3g} at first)"
    return f", with a loss of {beside}; --resume none starts over"
