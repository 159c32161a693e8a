"""Data-parallel training with one thread per CPU core.

The operations of a small UNet are too short to be split efficiently across cores. Giving each core
its own micro-batch scales better, and unlike DDP it needs no additional processes or model copies.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn

from demo_t2v.training.config import TrainConfig
from demo_t2v.training.distributed.base import Engine, get_micro_batch_size
from demo_t2v.training.task import Task

if TYPE_CHECKING:
    from accelerate import Accelerator

MAX_WORKERS: Final = 4
"""Each worker runs the model's Python code under the GIL, so additional threads are used within the
operations instead."""


def count_workers(micro_batch_size: int, threads: int) -> int:
    """Return the largest number of equal parts of a micro-batch that `threads` can run at once."""
    counts = range(1, min(threads, MAX_WORKERS) + 1)
    return max(count for count in counts if micro_batch_size % count == 0)


def _has_dropout(module: nn.Module) -> bool:
    """Return True for an active dropout layer, or for CLIP's attention with dropout."""
    p = module.p if isinstance(module, nn.Dropout) else vars(module).get("dropout")
    return isinstance(p, int | float) and p > 0


class ThreadedEngine(Engine):
    """Splits each micro-batch into equal parts and computes their gradients concurrently."""

    def __init__(self, task: Task, config: TrainConfig, accelerator: Accelerator) -> None:
        self._threads = torch.get_num_threads()
        self._workers = count_workers(get_micro_batch_size(config, 1), self._threads)
        if config.gradient_checkpointing and any(map(_has_dropout, task.model.modules())):
            # Checkpointing recomputes dropout masks from a random generator that threads share.
            self._workers = 1
        parts = config.gradient_accumulation * self._workers
        config = config.model_copy(update={"gradient_accumulation": parts})
        super().__init__(task, config, accelerator)

    def accumulate_gradients(
        self, micro_batches: Iterable[tuple[Any, bool]]
    ) -> Iterator[tuple[Any, dict[str, Tensor]]]:
        """Run the micro-batches in groups of one per worker.

        The gradients are summed in batch order, so the result does not depend on which worker
        finishes first.
        """
        batches = (batch for batch, _ in micro_batches)
        try:
            with ThreadPoolExecutor(self._workers, "train", self._limit_threads) as pool:
                while jobs := [
                    (batch, pool.submit(self._differentiate, batch))
                    for batch in islice(batches, self._workers)
                ]:
                    for batch, job in jobs:
                        gradients, metrics = job.result()
                        self._add_gradients(gradients)
                        yield batch, metrics
        finally:
            torch.set_num_threads(self._threads)  # the workers changed the default for new threads

    def _limit_threads(self) -> None:
        torch.get_num_threads()  # triggers the lazy initialization, which would undo the next call
        torch.set_num_threads(self._threads // self._workers)

    def _differentiate(self, batch: Any) -> tuple[Iterable[Tensor | None], dict[str, Tensor]]:
        loss, metrics = self.compute_loss(batch)
        gradients = torch.autograd.grad(
            loss / self.config.gradient_accumulation, [*self.parameters.values()], allow_unused=True
        )
        return gradients, {"loss": loss.detach(), **metrics}

    def _add_gradients(self, gradients: Iterable[Tensor | None]) -> None:
        for weight, gradient in zip(self.parameters.values(), gradients, strict=True):
            if gradient is not None:
                # Copy the first gradient, because autograd may return views that share memory.
                weight.grad = (
                    torch.empty_like(weight).copy_(gradient)
                    if weight.grad is None
                    else weight.grad.add_(gradient)
                )
