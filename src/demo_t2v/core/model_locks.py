"""Make threads take turns with the objects that a pipeline call modifies.

The locks are kept here because, as attributes, they would break `pickle` and `deepcopy`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from threading import Condition, get_ident
from typing import Any, Final

from diffusers.utils.torch_utils import unwrap_module

from demo_t2v.core.errors import UserError


@dataclass(frozen=True, eq=False)
class _Claim:
    """The objects that one call uses. Only their IDs are kept, so a callback can free a model."""

    thread: int
    ids: set[int]

    def conflicts_with(self, other: _Claim) -> bool:
        return self.thread != other.thread and not self.ids.isdisjoint(other.ids)


_claims: Final[set[_Claim]] = set()
_awaited: Final[dict[int, _Claim]] = {}
"""The claim that each waiting thread needs."""
_claims_changed: Final = Condition()


def lock_pipeline(
    pipeline: Any, components: Iterable[Any], *, may_interrupt: bool = False
) -> AbstractContextManager[None]:
    """Lock a pipeline and the given components, which other pipelines may share.

    The lock is reentrant. A thread takes all objects at once and holds none of them while it waits,
    so a running call's callback can call a pipeline for which another thread is waiting.

    If the callbacks of two threads each need the other's pipeline, neither call can end first. With
    `may_interrupt`, the second callback then proceeds between two steps of the other thread's call.
    Otherwise it raises UserError, because a new call would reset the scheduler of the running one.
    """
    shared = [unwrap_module(component) for component in components if component is not None]
    return _hold(_Claim(get_ident(), {id(pipeline), *map(id, shared)}), may_interrupt)


@contextmanager
def _hold(claim: _Claim, may_interrupt: bool) -> Iterator[None]:
    try:
        with _claims_changed:
            _awaited[claim.thread] = claim
            _claims_changed.notify_all()  # this wait may complete a cycle
            _claims_changed.wait_for(lambda: _can_proceed(claim))
            del _awaited[claim.thread]
            if _list_holders(claim) and not may_interrupt:
                raise UserError(
                    "Cannot call this pipeline from a step callback, because another thread is "
                    "using it and is waiting for this callback's pipeline. Give each callback a "
                    "pipeline that shares no model or scheduler with the other thread."
                )
            _claims.add(claim)
        yield
    finally:
        with _claims_changed:
            _awaited.pop(claim.thread, None)
            _claims.discard(claim)
            _claims_changed.notify_all()


def _can_proceed(claim: _Claim) -> bool:
    """Return True unless the claim conflicts with a thread that could finish without this one."""
    return all(_waits_for(holder, claim.thread) for holder in _list_holders(claim))


def _list_holders(claim: _Claim) -> set[int]:
    return {other.thread for other in _claims if claim.conflicts_with(other)}


def _waits_for(thread: int, target: int) -> bool:
    """Return True if `thread` waits for `target`, directly or through other threads."""
    seen, pending = set[int](), {thread}
    while pending:
        seen.add(current := pending.pop())
        if current in _awaited and current != target:
            pending |= _list_holders(_awaited[current]) - seen
    return target in seen
