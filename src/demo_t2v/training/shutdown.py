"""Stop a run early on all ranks, after a signal, an error or a stall, and report why."""

from __future__ import annotations

import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from traceback import clear_frames
from typing import Any, Final, Self

from torch import Tensor

from demo_t2v.core.checkpoint_state import TrainState
from demo_t2v.core.launch import describe_rank, get_world_size
from demo_t2v.core.operating_system import SHUTDOWN_SIGNALS
from demo_t2v.core.run_folder import RunFolder, parse_step
from demo_t2v.core.signals import StopRequest, exit_by_force, may_exit_by_force, watch_signals
from demo_t2v.training.checkpointing import CheckpointManager, Resume
from demo_t2v.training.config import MotionTokenTrainConfig, TrainConfig
from demo_t2v.training.data.prefetch import DataStalledError
from demo_t2v.training.deepspeed_json import list_deepspeed_keys
from demo_t2v.training.distributed.base import Engine
from demo_t2v.training.metrics import read_records
from demo_t2v.training.non_finite import NonFiniteTerms

_TICK_SECONDS: Final = 0.25


class ShutdownHandler:
    """Context manager that tracks whether training must stop.

    Training stops after a signal or an error, or when the caller stops consuming log records.

    This class defers the signals in `SHUTDOWN_SIGNALS` until a step ends. The CLI stops at once
    during the first step, because there is nothing to save yet.
    """

    def __init__(self, engine: Engine) -> None:
        self.agreed = False
        """True once all ranks have agreed to stop after the current step."""
        self.signal = 0
        """The signal received by any rank, or 0 if there was none."""
        self.error: Exception | None = None
        """The error raised on this rank, if any."""
        self.is_closed = False
        """True if the caller on rank 0 has stopped consuming log records."""
        self.failed = False
        """True if any rank had an error, in which case the current step is discarded."""
        self._engine = engine
        self._batch: Any = None
        self._request = StopRequest()
        self._handlers = ExitStack()

    def __enter__(self) -> Self:
        self._request = self._handlers.enter_context(watch_signals())
        return self

    def __exit__(self, *_: object) -> None:
        self._handlers.close()
        if self._engine.world == 1 or self.is_closed:
            self.signal = self.signal or self._request.signum
        elif not (self.signal or self._request.has_raised):
            # A launcher sends SIGTERM once another rank has exited, which must not hide the error.
            self._request.is_deferred = True
        if isinstance(self.error, DataStalledError):  # report the signal instead
            self.error = None

    def allow_signals(self) -> None:
        """Stop deferring signals after the loop, once it is certain that there is no error."""
        self._request.is_deferred = False
        self.signal = self._request.signum

    def is_signaled(self) -> bool:
        """Return True if this rank has received a signal, or has learned of one."""
        return bool(self._request.signum)

    def iter_micro_batches(self, step: Iterator[tuple[Any, bool]]) -> Iterator[tuple[Any, bool]]:
        """Yield `(micro_batch, is_last)` for one step, deferring data errors.

        The other ranks wait for this rank's gradients, so this rank must finish the step even if
        loading fails. If loading fails, the error is stored and the previous micro-batch is reused.
        If there is no previous micro-batch to reuse, the error is raised immediately.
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

    def defer_error(self, check: Callable[[], None]) -> None:
        """Run a check, and store its error so that all ranks stop before the optimizer step."""
        try:
            check()
        except Exception as error:
            self.error = self.error or error

    def record_error(self, error: Exception) -> None:
        """Record an error so that the last completed step can still be saved.

        In distributed training, the error is re-raised instead, because the other ranks are blocked
        waiting for this rank and cannot save anything.
        """
        if self._engine.world > 1:
            raise error
        self.error = error
        clear_frames(error.__traceback__)  # stack frames keep the step's tensors alive
        self._engine.zero_grad()

    def sync_ranks(self, metrics: Mapping[str, Tensor]) -> dict[str, float]:
        """Average the step's metrics across ranks and exchange stop flags (collective).

        Call this once per step, so that a signal stops the run after the step in which it arrives.
        """
        self._request.is_deferred = True
        flags = [float(signum == self._request.signum) for signum in SHUTDOWN_SIGNALS]
        means = self._engine.mean_across_ranks(
            *metrics.values(), *flags, float(self.error is not None)
        )
        *signals, failed = means[len(metrics) :]
        for signum, fraction in zip(SHUTDOWN_SIGNALS, signals, strict=True):
            if fraction > 0:
                self.signal = signum
                self._request.signum = signum
        self.failed = failed > 0
        self.agreed = self.failed or self.signal > 0
        return dict(zip(metrics, means, strict=False))


def explain_stop(
    ending: ShutdownHandler,
    state: TrainState,
    checkpoints: CheckpointManager,
    resume: Resume,
    trained: bool,
    non_finite: NonFiniteTerms,
) -> tuple[str, int] | None:
    """Return an error message and exit code for a failed run, or None if the run succeeded.

    `trained` is True if this run applied at least one optimizer step.
    """
    config = checkpoints.config

    def format_resume_hint() -> str:
        latest = checkpoints.find("auto")
        if latest is None:
            return "run the same command to start over"
        command = "run the same command" if resume == "auto" else "run with --resume auto"
        source = "that step" if parse_step(latest) == state.step else latest
        return f"{command} to resume from {source}"

    stopped = f"Training stopped after step {state.step}"
    if ending.signal:
        name = signal.Signals(ending.signal).name
        return f"{name}: {stopped}. You can {format_resume_hint()}.", 128 + ending.signal
    if ending.failed:
        return f"{stopped} because another process failed. You can {format_resume_hint()}.", 1
    problem = f"The loss is not finite after step {state.step}"
    first = state.step - state.bad + 1
    if state.bad:
        problem = f"The loss or gradient was not finite in steps {first} to {state.step}"
        if state.bad >= config.max_bad_steps:
            problem += " (max_bad_steps)"
        if terms := non_finite.describe(first):
            problem += f". {terms}"
    if checkpoints.has_diverged:
        if isinstance(config, MotionTokenTrainConfig):  # another rate starts a new run
            return f"{problem}. Run again with --lr below {config.lr:g}.", 1
        losses = _compare_losses(checkpoints.run, checkpoints.find("auto"))
        return f"{problem}. {_suggest_lower_rate(config)} and {format_resume_hint()}{losses}.", 1
    if state.bad and not trained and not _has_finished_with_updates(state, config):
        fix = non_finite.suggest_fix(first)
        if config.mixed_precision == "fp16":
            is_in_json = list_deepspeed_keys(config, "fp16.enabled", "bf16.enabled")
            where = f" in {config.deepspeed_config}" if is_in_json else ""
            fix = fix or "If that does not help, the clips or the initial weights are corrupt."
            return (
                f"{problem}. The values may exceed the range of fp16, so try bf16 or dynamic loss "
                f"scaling{where}. {fix}"
            ), 1
        return f"{problem}. {fix or 'Either the clips or the initial weights are corrupt.'}", 1
    if state.step < config.num_steps:
        return (
            f"{problem}. The loss is finite on other clips, so you can {format_resume_hint()}.",
            1,
        )
    if 2 * state.all_skipped > state.step:
        problem = (
            f"{state.all_skipped} of {state.step} steps were skipped because the loss or gradient "
            "was not finite"
        )
        if terms := non_finite.describe(1):
            problem += f". {terms}"
        return (
            f"{problem}. The weights are saved in {checkpoints.find('auto')}. To start over, "
            f"rename {checkpoints.run.get_folder_to_rename()}."
        ), 1
    if state.idle == state.step:
        cause = "the learning rate was still 0"
        if config.mixed_precision == "fp16":
            cause += ", or the fp16 loss scale was still being lowered"
        return (
            f"No step changed the weights, because {cause}. There is no model to export, so train "
            "for more steps."
        ), 1
    return None


def _suggest_lower_rate(config: TrainConfig) -> str:
    """Name the settings that determine the learning rate, which a DeepSpeed JSON may override."""
    keys = list_deepspeed_keys(config, ".lr", "_lr")
    if not keys:
        return f"Set `lr` below {config.lr:g}"
    also = "" if "optimizer.params.lr" in keys else " and the config's `lr`"
    return f"Lower `{'`, `'.join(keys)}` in {config.deepspeed_config}{also} by the same factor"


def _has_finished_with_updates(state: TrainState, config: TrainConfig) -> bool:
    """Return True if the last step is reached and any step was applied, even before a resume."""
    if state.step < config.num_steps:
        return False
    if config.mixed_precision == "fp16":  # `all_skipped` omits the steps that lower the loss scale
        return any("loss" in record for record in read_records(RunFolder(config.log_dir).metrics))
    return state.all_skipped < state.step


def _compare_losses(run: RunFolder, checkpoint: Path | None) -> str:
    """Format the checkpoint's loss and the initial loss, so that users can spot divergence."""
    if checkpoint is None:
        return ""
    lines, until = read_records(run.metrics), parse_step(checkpoint)
    losses = [line["loss"] for line in lines if "loss" in line and line["step"] <= until]
    if not losses:
        return ""
    restart = f"rename {run.get_folder_to_rename()} to start over"
    return f" (loss {losses[-1]:.3g}, initially {losses[0]:.3g}), or {restart}"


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
