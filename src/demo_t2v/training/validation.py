"""Compute the loss on the clips that are held out from training."""

from __future__ import annotations

from math import isfinite
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor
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
    """Return the mean loss and its unweighted terms, or {} without validation clips (collective).

    Noise and timesteps are fixed, so the loss depends only on the weights. If it rises while the
    training loss falls, the model is overfitting. As in training, a clip to which a term does not
    apply counts as 0.
    """
    task = engine.task
    if not isinstance(task, TaskWithValidation) or not task.held_out:
        return {}
    totals: dict[str, Tensor | float] = {}
    engine.module.eval()
    with torch.no_grad(), report_phase("validating", task.held_out) as advance:
        for first in range(0, task.held_out, engine.world):
            # All ranks must run the same number of forward passes, because sharded weights are
            # gathered collectively.
            number = first + engine.rank
            torch.manual_seed(number)  # the distillation loss samples random conditions
            loss, terms = engine.compute_loss(task.held_out_batch(number % task.held_out))
            weight = 1 if number < task.held_out else 0  # any other pass repeats a batch
            for name, value in {"loss": loss, **terms}.items():
                totals[name] = totals.get(name, 0.0) + weight * value.float()
            advance(engine.world)
    engine.module.train()
    for module in engine.module.modules():
        if isinstance(module, FSDPModule):
            module.reshard()  # normally done by the backward pass
    # A rank that has validated only images lacks the terms that need a video.
    names = [*dict.fromkeys(" ".join(engine.gather_messages(" ".join(totals))).split())]
    means = engine.mean_across_ranks(*(totals.get(name, 0.0) for name in names))
    return {
        f"validation_{name}": mean * engine.world / task.held_out
        for name, mean in zip(names, means, strict=True)
        if isfinite(mean)  # JSON cannot store NaN or inf
    }
