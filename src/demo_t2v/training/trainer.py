"""The training loop of every task.

A step depends only on the state before it and on (seed, step): the random generators are seeded in
every step, so interrupted runs resume bit-exactly. Samples have numbers; each process takes its
numbers of every step.

Whatever ends a run, its last step is saved, unless it ruined the weights: then the checkpoint
before it stays the last one, and nothing is exported.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from demo_t2v.config import ConfigError
from demo_t2v.core.atomic_io import (
    append_line,
    atomic_write,
    make_folder,
    rename,
    sync_all,
    temporary_path,
)
from demo_t2v.core.devices import peak_memory
from demo_t2v.core.weight_files import has_same_weights
from demo_t2v.loaders.model_folder import WEIGHT_NAME
from demo_t2v.training.averaged_weights import averaged_weights
from demo_t2v.training.checkpointing import (
    Checkpoints,
    ProbeBatch,
    Resume,
    TrainState,
    read_weights,
    restore,
)
from demo_t2v.training.config import TrainConfig
from demo_t2v.training.data.prefetch import Prefetcher
from demo_t2v.training.distributed.base import Engine, TrainingStopped
from demo_t2v.training.distributed.engines import make_engine
from demo_t2v.training.distributed.model_weights import load_weights
from demo_t2v.training.ending import ShutdownHandler, find_reason
from demo_t2v.training.run_lock import lock_run
from demo_t2v.training.task import Task
from demo_t2v.training.validation import validation_loss

__all__ = ["TrainingStopped", "train"]
_log = logging.getLogger(__name__)


def train(
    task: Task,
    config: TrainConfig,
    resume: Resume = "auto",
    on_start: Callable[[int], None] | None = None,
    pauses: Callable[[], float] | None = None,
) -> Iterator[dict[str, float]]:
    """Train from a checkpoint: the last one in `config.log_dir`, a given one, or none.

    Yields log lines in the main process, also after the last step: means over the steps since the
    previous line. Writes `checkpoints/`, `metrics.jsonl` and `final/` (the averaged weights) in the
    folder. `on_start` is called in the main process before the first step, with the number of steps
    that were taken earlier. `pauses` tells the seconds that the caller will still need for its
    own work between the steps; `seconds_left` includes them.

    Raises TrainingStopped after SIGTERM or SIGINT, and where steps without a finite loss or
    gradient end the run or were most of its steps. Errors of the task and of the data are raised as
    they are. Raises ConfigError if another training runs in the folder.
    """
    with lock_run(config.log_dir):
        yield from _train(task, config, resume, on_start, pauses)


def _train(
    task: Task,
    config: TrainConfig,
    resume: Resume,
    on_start: Callable[[int], None] | None,
    pauses: Callable[[], float] | None,
) -> Iterator[dict[str, float]]:
    checkpoints = Checkpoints(config)
    source = checkpoints.find(resume)
    engine = make_engine(task, config)
    if source is not None:
        load_weights(task.model, read_weights(source, task.model))
    engine.wrap()
    state = restore(source, engine) if source is not None else TrainState()
    _check_batch_size(task, config, state)
    if state.bad >= config.max_bad_steps:  # they ended the run before
        state.bad = 0
    metrics = config.log_dir / "metrics.jsonl"
    if engine.main:
        make_folder(config.log_dir)
        if source is not None and state.step >= config.num_steps:
            _log.warning(_nothing_left(source, state.step, config.num_steps))
        checkpoints.begin(state.step)
        _truncate_metrics(metrics, state.step)
        if on_start:
            on_start(state.step)
    checkpoints.last = state.step
    with (
        ShutdownHandler(engine) as ending,
        Prefetcher(engine, state.step, state.position) as batches,
    ):
        pace = _Pace(engine, batches, state.step)
        data: Mapping[str, Any] | None = batches.data_state
        proof: ProbeBatch | None = None
        try:
            while (
                state.step < config.num_steps
                and state.bad < config.max_bad_steps
                and not ending.agreed
            ):
                torch.manual_seed(_step_seed(engine, state.step))
                rates = engine.set_learning_rates(state.step)
                batch, figures = _compute_gradients(engine, ending.micro_batches(batches.step()))
                figures = ending.agree(figures)
                if ending.failed:
                    break
                data = None  # an error while the weights change leaves nothing to save
                norm = engine.step(figures["loss"])
                if norm is not None:
                    engine.update_average()
                    figures |= {"grad_norm": norm} | rates
                    proof = proof or ProbeBatch(batch, engine.check(batch))
                _count_step(state, None if norm is None else figures, config.batch_size)
                data = batches.data_state
                line, is_last = None, state.step == config.num_steps
                if is_last or state.step % config.log_interval == 0:
                    line = _take_means(state) | validation_loss(engine) | pace.figures(state.step)
                    line["seconds_left"] += round(pauses()) if pauses else 0
                    if engine.main:
                        _append(metrics, line)
                ends = is_last or ending.agreed
                if ends or state.step % config.save_ckp_interval == 0:
                    checkpoints.save(engine, state, data, proof, goes_on=not ends)
                if line is not None:
                    if engine.main:
                        with averaged_weights(engine):
                            yield line  # after the checkpoint
                    ending.is_closed = engine.any(False)
                    if ending.is_closed:
                        break
                    pace = _Pace(engine, batches, state.step)
        except GeneratorExit:  # the caller has ended, perhaps by an error
            ending.is_closed = engine.any(True)  # the other processes wait for it
        except Exception as error:
            ending.fail(error)
        if data is not None:
            checkpoints.save(engine, state, data, proof, goes_on=ending.error is not None)
    if ending.error is not None:
        raise ending.error
    if ending.is_closed:
        return
    if reason := find_reason(ending, state, checkpoints, resume, proof is not None):
        raise engine.stopped(*reason)
    engine.finish()
    if engine.main:
        _export(task, config.log_dir / "final")


def _step_seed(engine: Engine, step: int) -> int:
    """The seed of this process's random generator in a step, for dropout and the like."""
    seed = (engine.config.seed * 1_000_003 + step) * engine.world + engine.rank
    return seed % 2**64  # torch takes no larger one


def _compute_gradients(
    engine: Engine, micro_batches: Iterable[tuple[Any, bool]]
) -> tuple[Any, dict[str, float]]:
    """Add the gradients of a step. Returns its last micro-batch and the means of its figures."""
    batch, means = None, dict[str, float]()
    for batch, last in micro_batches:
        with engine.micro_batch(last):
            loss, figures = engine.loss(batch)
            engine.backward(loss)
        for name, value in {"loss": loss.item(), **figures}.items():
            means[name] = means.get(name, 0.0) + value / engine.config.gradient_accumulation
    return batch, means


def _append(metrics: Path, line: dict[str, float]) -> None:
    """Append a log line to the file; a full disk does not end the training."""
    try:
        append_line(metrics, json.dumps(line).encode())
    except OSError as error:
        _log.warning("%s: lacks a line (%s)", metrics, error.strerror)


def _check_batch_size(task: Task, config: TrainConfig, state: TrainState) -> None:
    """Raise ConfigError for a resumed training with another batch size where the samples of a step
    follow from it: on windows (`crop`), and on clips of several shapes.
    """
    if state.position == state.step * config.batch_size:
        return
    ended = min(state.position / config.batch_size, state.step) >= getattr(config, "crop_steps", 0)
    in_buckets = getattr(task.samples, "in_buckets", False)
    if in_buckets or not ended:
        before = state.position / state.step
        raise ConfigError(
            f"batch_size: this training began with {before:g}, and keeps it because of "
            f"{'its clips of several sizes' if in_buckets else 'crop'}; "
            "a larger gradient_accumulation needs less memory"
        )


def _export(task: Task, final: Path) -> None:
    """Write the trained model into `final`, which is complete as soon as it exists.

    What another program has written into it, such as a model card, stays. So does an equal adapter,
    by whose hash its videos are known.
    """
    with temporary_path(final) as partial:
        task.export(partial)
        old, new = final / WEIGHT_NAME, partial / WEIGHT_NAME
        if old.is_file() and new.is_file() and has_same_weights(old, new):
            new.unlink()
        sync_all(partial)
        rename(partial, final)


def _count_step(state: TrainState, figures: dict[str, float] | None, samples: int) -> None:
    """Update the state after a step; `figures` is None for a skipped one."""
    state.step += 1
    state.position += samples
    if figures is None:
        state.bad, state.skipped = state.bad + 1, state.skipped + 1
        state.all_skipped += 1
        return
    state.bad, state.taken = 0, state.taken + 1
    for name, value in figures.items():
        state.sums[name] = state.sums.get(name, 0.0) + value


def _take_means(state: TrainState) -> dict[str, float]:
    """The means since the previous log line; resets the sums."""
    line: dict[str, float] = {"step": state.step}
    line |= {name: total / state.taken for name, total in state.sums.items()}
    line["skipped"] = state.skipped
    state.taken, state.skipped, state.sums = 0, 0, {}
    return line


def _nothing_left(source: Path, step: int, num_steps: int) -> str:
    """The warning of a run that is resumed after its last step."""
    reached = f"{source}: has taken all {num_steps} steps (num_steps), there is nothing to train"
    if step > num_steps:
        reached = f"{source}: is at step {step}, beyond num_steps {num_steps}; nothing is trained"
    return (
        f"{reached}, and final/ is written from it; a larger num_steps continues, "
        "--resume none starts over"
    )


class _Pace:
    """Speed and memory of the steps since its construction."""

    def __init__(self, engine: Engine, batches: Prefetcher, step: int) -> None:
        self._engine, self._batches, self._step = engine, batches, step
        self._start, self._waited = time.monotonic(), batches.waited

    def figures(self, step: int) -> dict[str, float]:
        """Clips per second over all processes, the time that the remaining steps take at this
        pace, the fraction of time in which this process waited for data, and its peak memory in
        GiB (of the GPU, if there is one).
        """
        seconds, steps = time.monotonic() - self._start, step - self._step
        clips = steps * self._engine.config.batch_size
        return {
            "seconds_per_step": round(seconds / steps, 4),
            "clips_per_second": round(clips / seconds, 3),
            "seconds_left": round(seconds / steps * (self._engine.config.num_steps - step)),
            "data_wait": round((self._batches.waited - self._waited) / seconds, 4),
            "memory": round(peak_memory(self._engine.device) / 2**30, 3),
        }


def _truncate_metrics(file: Path, step: int) -> None:
    """Drop the lines after `step`, and an incomplete one."""
    if file.exists():
        lines = file.read_text(encoding="utf-8").splitlines(keepends=True)
        complete = [line for line in lines if line.endswith("\n")]
        valid = [line for line in complete if json.loads(line)["step"] <= step]
        if valid != lines:
            with atomic_write(file) as partial:
                partial.write_text("".join(valid), encoding="utf-8")
