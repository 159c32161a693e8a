"""Rearranged copies of weights, such as a convolution's weight with its channels last.

The weights themselves are never written to, because another model may share their storage.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from torch import Tensor

WeightCopies = dict[Hashable, Tensor]

_kept: Final[ContextVar[WeightCopies | None]] = ContextVar("weight_copies", default=None)


@contextmanager
def keep_copies(copies: WeightCopies | None) -> Iterator[None]:
    """Store and reuse the results of `get_copy` in `copies`, in this thread and inside the block.

    The caller must discard `copies` before any weight changes. With None, nothing is kept.
    """
    token = _kept.set(copies)
    try:
        yield
    finally:
        _kept.reset(token)


def get_copy(key: Hashable, make: Callable[[], Tensor]) -> Tensor:
    """Return `make()`, or its earlier result for `key` inside `keep_copies`."""
    copies = _kept.get()
    if copies is None:
        return make()
    if key not in copies:
        copies[key] = make()
    return copies[key]
