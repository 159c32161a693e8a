"""Keep the calls of pipelines that share a transformer from affecting each other."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from threading import RLock
from typing import Any, Final
from weakref import WeakKeyDictionary

_LOCKS: Final[WeakKeyDictionary[Any, RLock]] = WeakKeyDictionary()
"""One lock per model. As an attribute, a lock would break `pickle` and `deepcopy`."""


def run_exclusively(call: Callable[..., Any]) -> Callable[..., Any]:
    """Make a pipeline's calls take turns, because timelines replace the attention processors."""

    @wraps(call)
    def exclusive_call(self: Any, *args: Any, **options: Any) -> Any:
        with ExitStack() as stack:
            for lock in _list_locks(self):
                stack.enter_context(lock)
            try:
                return call(self, *args, **options)
            except BaseException:
                # diffusers resets the state of `enable_cache` only after a successful call.
                for transformer in self.transformers.values():
                    if getattr(transformer, "_diffusers_hook", None):
                        transformer._reset_stateful_cache()
                raise

    return exclusive_call


def _list_locks(pipeline: Any) -> list[RLock]:
    """List the locks in a fixed order. The pipeline's own covers a transformer assigned later."""
    uncompiled = [getattr(each, "_orig_mod", each) for each in pipeline.transformers.values()]
    return [_LOCKS.setdefault(owner, RLock()) for owner in (*sorted(uncompiled, key=id), pipeline)]
