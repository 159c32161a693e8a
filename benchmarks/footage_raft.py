"""Speed up RAFT for the ablation on real clips, whose few small clips leave memory to spare."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import safetensors.torch
import torch
from torch import Tensor, nn

from demo_t2v.core.errors import ConfigError, UserError
from demo_t2v.losses import optical_flow
from demo_t2v.losses.optical_flow import Raft
from demo_t2v.training.data import features


class CachedRaft(Raft):
    """Computes the target flow of each clip only once."""

    def __init__(self, weights: Path | None = None, network: nn.Module | None = None) -> None:
        super().__init__(weights, network)
        self._targets: dict[bytes, Tensor] = {}

    def forward(self, first: Tensor, second: Tensor, clips: int = 0) -> Tensor:
        """Compute the flow (N, 2, H, W) between frames (N, 1 or 3, H, W) in [-1, 1]."""
        if first.requires_grad or second.requires_grad:
            return super().forward(first, second, clips)
        frames = torch.cat([first, second]).float().cpu()
        key = hashlib.sha256(frames.numpy().tobytes()).digest()
        if key not in self._targets:
            self._targets[key] = super().forward(first, second, clips)
        return self._targets[key]


@contextmanager
def use_cached_raft() -> Iterator[None]:
    """Train with `CachedRaft`, and keep its activations instead of recomputing them.

    The chunks keep their size, because RAFT amplifies the rounding errors of another batch size.
    """
    with (
        patch.object(features, "Raft", CachedRaft),
        patch.object(optical_flow, "checkpoint", lambda function, *args, **_: function(*args)),
    ):
        yield


def hash_raft_weights(file: Path) -> str:
    """Return a hash of the tensors in `file`, or raise ConfigError if RAFT cannot be loaded."""
    try:
        state = Raft(file).network.state_dict()
    except UserError as error:
        raise ConfigError(f"Cannot load --raft-weights. {error}") from None
    return hashlib.sha256(safetensors.torch.save(state)).hexdigest()
