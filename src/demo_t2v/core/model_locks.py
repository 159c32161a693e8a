"""Make threads take turns with the objects that a pipeline call modifies."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from threading import RLock
from typing import Any, Final
from weakref import WeakKeyDictionary

from diffusers.utils.torch_utils import unwrap_module

_LOCKS: Final[WeakKeyDictionary[Any, RLock]] = WeakKeyDictionary()
"""One lock per model. As an attribute, a lock would break `pickle` and `deepcopy`."""


def lock_pipeline(pipeline: Any, components: Iterable[Any]) -> AbstractContextManager[None]:
    """Lock a pipeline and the given components, which other pipelines may share."""
    owners = (*sorted(map(unwrap_module, components), key=id), pipeline)
    return _hold([_LOCKS.setdefault(owner, RLock()) for owner in owners])


@contextmanager
def _hold(locks: list[RLock]) -> Iterator[None]:
    with ExitStack() as stack:
        for lock in locks:
            stack.enter_context(lock)
        yield
