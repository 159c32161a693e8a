"""Compute the validation loss, and store a run's metrics as JSON lines in `metrics.jsonl`."""

from __future__ import annotations

import json
from contextlib import suppress
from math import isfinite
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import torch
from torch.distributed.fsdp import FSDPModule

from demo_t2v.core.atomic_io import append_line, atomic_write
from demo_t2v.core.messages import warn_once
from demo_t2v.core.progress import report_phase
from demo_t2v.training.distributed.base import Engine


def append_record(file: Path, record: dict[str, float]) -> None:
    """Append a record to the log.

    A failed write, for example on a full disk, warns once instead of raising an error.
    """
    try:
        append_line(file, json.dumps(record).encode())
    except OSError as error:
        warn_once(f"Could not append a record to {file}: {error.strerror}")


def read_records(file: Path) -> list[dict[str, float]]:
    """Read all intact records, skipping lines that a full disk or a crash left incomplete."""
    records = []
    for line in file.read_bytes().splitlines() if file.exists() else ():
        with suppress(ValueError):
            record = json.loads(line.decode())
            if isinstance(record, dict) and isinstance(record.get("step"), int | float):
                records.append(record)
    return records


def truncate_records(file: Path, step: int) -> None:
    """Remove the records after `step`, along with any incomplete lines."""
    kept = [record for record in read_records(file) if record["step"] <= step]
    content = "".join(f"{json.dumps(record)}\n" for record in kept).encode()
    if file.exists() and content != file.read_bytes():
        with atomic_write(file) as partial:
            partial.write_bytes(content)


@runtime_checkable
class TaskWithValidation(Protocol):
    """A task that provides validation clips."""

    @property
    def held_out(self) -> int:
        """Number of validation clips."""

    def held_out_batch(self, number: int) -> Any:
        """Build a deterministic batch for the validation clip with the given index."""


def compute_validation_loss(engine: Engine) -> dict[str, float]:
    """Return the mean validation loss, or {} if there are no validation clips (collective).

    Noise and timesteps are fixed, so the loss depends only on the weights. If it rises while the
    training loss falls, the model is overfitting.
    """
    task = engine.task
    if not isinstance(task, TaskWithValidation) or not task.held_out:
        return {}
    total = torch.zeros((), device=engine.device)
    engine.module.eval()
    with torch.no_grad(), report_phase("validating", task.held_out) as advance:
        for first in range(0, task.held_out, engine.world):
            # All ranks must run the same number of forward passes, because sharded weights are
            # gathered collectively.
            number = first + engine.rank
            torch.manual_seed(number)  # the distillation loss samples random conditions
            loss, _ = engine.compute_loss(task.held_out_batch(number % task.held_out))
            total += loss * (number < task.held_out)
            advance(engine.world)
    engine.module.train()
    for module in engine.module.modules():
        if isinstance(module, FSDPModule):
            module.reshard()  # normally done by the backward pass
    mean = engine.mean_across_ranks(total)[0] * engine.world / task.held_out
    return {"validation_loss": mean} if isfinite(mean) else {}  # JSON cannot store NaN or inf
