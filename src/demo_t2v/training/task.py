"""The interface between the training loop and a task."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from torch import Tensor, nn

if TYPE_CHECKING:
    from torch.distributed.checkpoint.stateful import Stateful


class Task(Protocol):
    """Defines the model to train and how to build batches, compute the loss and export weights.

    Samples are indexed from 0 at the start of a run.
    """

    @property
    def model(self) -> nn.Module:
        """The module to train. Only parameters with `requires_grad` are updated."""

    @property
    def samples(self) -> Stateful | None:
        """The sample source, if its position must be saved in checkpoints."""

    def parameter_groups(self) -> list[dict[str, Any]]:
        """Return the optimizer's parameter groups.

        Each group may set `lr`, its learning rate (default: `config.lr`), and `rate`, the metric
        name under which that learning rate is logged (default: `lr`).
        """

    def batch(self, numbers: range) -> Any:
        """Build the batch for the given sample indices. The result must be deterministic."""

    def loss(self, batch: Any) -> tuple[Tensor, dict[str, Tensor]]:
        """Return the scalar loss and the scalar metrics to log.

        Every rank must return the same metric names. Leave the metrics on their device, because
        reading one would stall the GPU until the backward pass is queued.
        """

    def export(self, folder: Path) -> None:
        """Save the trained weights in diffusers or transformers format."""


class SimpleTask:
    """Base class for tasks with a single learning rate."""

    model: Any
    samples: Any = None

    def parameter_groups(self) -> list[dict[str, Any]]:
        return [{"params": [weight for weight in self.model.parameters() if weight.requires_grad]}]
