"""Compute the loss on the clips that are held out from training."""

from __future__ import annotations

from math import isfinite
from typing import Any, Protocol, runtime_checkable

import torch
from torch.distributed.fsdp import FSDPModule

from demo_t2v.core.progress import report_phase
from demo_t2v.training.distributed.base import Engine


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
            weight = 1 if number < task.held_out else 0  # any other pass repeats a batch
            total += weight * loss
            advance(engine.world)
    engine.module.train()
    for module in engine.module.modules():
        if isinstance(module, FSDPModule):
            module.reshard()  # normally done by the backward pass
    mean = engine.mean_across_ranks(total)[0] * engine.world / task.held_out
    return {"validation_loss": mean} if isfinite(mean) else {}  # JSON cannot store NaN or inf
