"""Copies of convolution weights with their channels last, as cuDNN needs them for the kernels.

The weights themselves are never written to, because another model may share their storage.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

import torch
from torch import Tensor, nn

WeightCopies = dict[Tensor, Tensor]
"""The copy of each weight. Tensors are hashed by their identity."""

_kept: Final[ContextVar[WeightCopies | None]] = ContextVar("weight_copies", default=None)


@contextmanager
def keep_copies(copies: WeightCopies | None) -> Iterator[None]:
    """Store and reuse the results of `reorder_weight` in `copies`, in this thread and block.

    The caller must discard `copies` before any weight changes. With None, nothing is kept.
    """
    token = _kept.set(copies)
    try:
        yield
    finally:
        _kept.reset(token)


def reorder_weight(weight: Tensor, dtype: torch.dtype | None = None) -> Tensor:
    """Return a weight (C', C, k, k) or (C', C, k, 1, 1) as a channels-last tensor of four axes."""
    # A parametrized layer computes a new weight in every pass, whose copy would never be reused.
    can_keep = isinstance(weight, nn.Parameter) and not torch.compiler.is_compiling()
    copies = _kept.get() if can_keep else None
    if copies is not None and weight in copies:
        return copies[weight]
    planar = weight.squeeze(-1) if weight.ndim == 5 else weight
    if dtype in (None, weight.dtype):
        reordered = planar.contiguous(memory_format=torch.channels_last)
    else:
        reordered = planar.to(dtype, memory_format=torch.channels_last)
    if copies is not None:
        copies[weight] = reordered
    return reordered


def count_copied_bytes(model: nn.Module) -> int:
    """Return the memory that the copies of a model take. A 1x1 weight needs no reordering."""
    return sum(weight.nbytes for weight in model.parameters() if weight.shape[2:].numel() > 1)
