"""Speed up RAFT for the ablation on real clips, whose few small clips leave memory to spare."""

from __future__ import annotations

import hashlib
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final
from unittest.mock import patch

import safetensors.torch
import torch
from footage_judge import NUM_FRAMES
from torch import Tensor, nn

from demo_t2v.config import ConfigError
from demo_t2v.core.errors import UserError
from demo_t2v.losses.optical_flow import Raft
from demo_t2v.training.data import features

PAIRS_PER_CLIP: Final = NUM_FRAMES - 1


class CachedRaft(Raft):
    """Computes each clip's target flow once, and keeps activations instead of recomputing them."""

    def __init__(self, weights: Path | None = None, network: nn.Module | None = None) -> None:
        super().__init__(weights, network)
        self._targets: dict[bytes, Tensor] = {}

    def forward(self, first: Tensor, second: Tensor, clips: int = 0) -> Tensor:  # noqa: ARG002
        """Compute the flow (N, 2, H, W) between frames (N, 1 or 3, H, W), one clip at a time."""
        chunks = zip(first.split(PAIRS_PER_CLIP), second.split(PAIRS_PER_CLIP), strict=True)
        return torch.cat([self._estimate_clip(*chunk) for chunk in chunks])

    def _estimate_clip(self, first: Tensor, second: Tensor) -> Tensor:
        if first.requires_grad or second.requires_grad:
            return super().forward(first, second, clips=1)  # skips activation checkpointing
        frames = torch.cat([first, second]).float().cpu()
        key = hashlib.sha256(frames.numpy().tobytes()).digest()
        if key not in self._targets:
            self._targets[key] = super().forward(first, second)
        return self._targets[key]


def use_cached_raft() -> AbstractContextManager[object]:
    """Return a context in which the trainer and its data loader use `CachedRaft`."""
    return patch.object(features, "Raft", CachedRaft)


def hash_raft_weights(file: Path) -> str:
    """Return a hash of the tensors in `file`, or raise ConfigError if RAFT cannot be loaded."""
    try:
        state = Raft(file).network.state_dict()
    except UserError as error:
        raise ConfigError(f"Cannot load --raft-weights. {error}") from None
    return hashlib.sha256(safetensors.torch.save(state)).hexdigest()
