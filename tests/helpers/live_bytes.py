"""Measures tensor memory on the meta device within a test.

`scripts/gpu/memory.py` measures complete commands in a separate process.
"""

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


class LiveBytes(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Tracks the peak size of the live storages allocated while this mode is active."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.peak = 0
        self._live: dict[int, int] = {}
        self._total = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        inputs = self._storages((args, kwargs))
        out = func(*args, **(kwargs or {}))
        for key, storage in self._storages(out).items():
            if key not in inputs and key not in self._live:
                self._live[key] = storage.nbytes()
                self._total += storage.nbytes()
                self.peak = max(self.peak, self._total)
                weakref.finalize(storage, self._free, key)
        return out

    def _free(self, key: int) -> None:
        self._total -= self._live.pop(key)

    def _storages(self, tree: Any) -> dict[int, Any]:
        tensors = [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]
        return {t.untyped_storage()._cdata: t.untyped_storage() for t in tensors}


class _FusedAttention(torch.autograd.Function):
    """Allocates only what a fused attention kernel returns or saves for the backward pass."""

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        out = torch.empty_like(query)
        ctx.save_for_backward(query, key, value, out)
        return out

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> tuple[Tensor, ...]:
        return tuple(map(torch.empty_like, ctx.saved_tensors[:3]))


@contextmanager
def live_bytes() -> Iterator[LiveBytes]:
    """Track the peak memory of meta tensors allocated inside the context.

    Attention is patched because the meta implementation materializes the score matrix, which fused
    kernels do not.
    """

    def attention(query: Tensor, key: Tensor, value: Tensor, **_: Any) -> Tensor:
        return _FusedAttention.apply(query, key, value)  # type: ignore[no-any-return, no-untyped-call]

    with patch.object(F, "scaled_dot_product_attention", attention), LiveBytes() as tracker:
        yield tracker
