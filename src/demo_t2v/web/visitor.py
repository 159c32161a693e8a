"""Server-side state of each visitor, which survives a page reload."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Final

from demo_t2v.core.limits import MAX_VISITORS
from demo_t2v.web.examples import ShownExample
from demo_t2v.web.generation import StepUpdate
from demo_t2v.web.history import GenerationResult, History
from demo_t2v.web.request import GenerationRequest

_VISITOR_LIFETIME: Final = 3600.0
"""Seconds after which the state of a closed browser tab is discarded."""


class State(Enum):
    """The state of a visitor's latest request."""

    IDLE = auto()
    QUEUED = auto()
    RUNNING = auto()
    DONE = auto()
    FAILED = auto()
    STOPPED = auto()


class Event(Enum):
    """An action of the visitor, or a report from the queue or the generation."""

    SUBMIT = auto()
    REFUSE = auto()
    """The form is invalid, so its request is never queued."""
    DROP = auto()
    """The queue refused or lost the request."""
    START = auto()
    PROGRESS = auto()
    FINISH = auto()
    FAIL = auto()
    STOP = auto()
    SHOW = auto()
    """The visitor selected an example or an earlier result."""


_BUSY_STATES: Final = frozenset({State.QUEUED, State.RUNNING})
_RESTING_STATES: Final = frozenset(State) - _BUSY_STATES
_TRANSITIONS: Final[Mapping[Event, tuple[Collection[State], State]]] = {
    Event.SUBMIT: (_RESTING_STATES, State.QUEUED),
    Event.REFUSE: (_RESTING_STATES, State.FAILED),
    Event.DROP: ({State.QUEUED}, State.FAILED),
    Event.START: ({State.QUEUED}, State.RUNNING),
    Event.PROGRESS: ({State.RUNNING}, State.RUNNING),
    Event.FINISH: ({State.RUNNING}, State.DONE),
    Event.FAIL: ({State.RUNNING}, State.FAILED),
    Event.STOP: (_BUSY_STATES, State.STOPPED),
    Event.SHOW: (_RESTING_STATES, State.IDLE),
}
"""The states that accept each event, and the state that follows. Other states ignore the event."""


@dataclass
class Visitor:
    """The request and the results of one browser tab. Change them only through the methods."""

    state: State = State.IDLE
    ticket: str = ""
    """Identifies the latest request, so that late events of an earlier one are ignored."""
    request: GenerationRequest | None = None
    """The latest request, which was validated before it was queued."""
    generating: set[str] = field(default_factory=set)
    """The tickets whose generation has not ended. A stopped one may still deliver videos."""
    progress: StepUpdate | None = None
    """The latest step of the running request, with the newest previews."""
    error: str = ""
    """Why the request failed."""
    notice: str = ""
    """A message that stays until the next request."""
    shown: GenerationResult | ShownExample | None = None
    """What the results panel shows, or None for its initial content."""
    kept: GenerationResult | None = None
    """What the latest request had saved when it was stopped."""
    history: History = field(default_factory=History)
    revision: int = 0
    """Counts the changes, so that the page can recognize a reply that arrives too late."""
    is_owner: bool = False
    """Whether the visitor is the user who started the server."""
    seen: float = field(default_factory=time.monotonic)
    """The time at which the tab was last in contact or was closed."""
    submitted: float = 0.0
    """The time at which the latest request was submitted."""
    lock: threading.RLock = field(default_factory=threading.RLock)

    @property
    def is_busy(self) -> bool:
        """True while a request is waiting or running."""
        return self.state in _BUSY_STATES

    def is_running(self, ticket: str) -> bool:
        """Return True if the request with this ticket should keep generating."""
        return (self.state, self.ticket) == (State.RUNNING, ticket)

    def submit(self, request: GenerationRequest, notice: str = "") -> str:
        """Begin a request and return its ticket, or return "" if another one is unfinished."""
        ticket, now = secrets.token_hex(8), time.monotonic()
        changes = {"ticket": ticket, "notice": notice, "progress": None, "submitted": now}
        is_accepted = self._handle(Event.SUBMIT, None, request=request, kept=None, **changes)
        return ticket if is_accepted else ""

    def refuse(self, reason: str, notice: str = "") -> bool:
        """Report an invalid form, or return False if another request is unfinished."""
        return self._handle(Event.REFUSE, None, error=reason, notice=notice)

    def drop(self, reason: str) -> None:
        """Fail a request that the queue has refused or lost."""
        self._handle(Event.DROP, None, error=reason)

    def start(self, ticket: str) -> GenerationRequest | None:
        """Mark a request as running and return it, or return None if it is no longer wanted."""
        with self.lock:
            if not self._handle(Event.START, ticket):
                return None
            self.generating.add(ticket)
            return self.request

    def report(self, ticket: str, step: StepUpdate) -> None:
        """Record the progress of a request."""
        previews = step.previews or (self.progress.previews if self.progress else ())
        self._handle(Event.PROGRESS, ticket, progress=replace(step, previews=previews))

    def finish(self, ticket: str, result: GenerationResult) -> None:
        """Show a result and add it to the history. A stopped one is kept only if it was saved."""
        with self.lock:
            if not self._handle(Event.FINISH, ticket, shown=result) and not result.saved_files:
                History((result,)).delete_files()
                return
            self._update(history=self.history.add(result))
            if (self.state, self.ticket) == (State.STOPPED, ticket):
                self._update(shown=result, kept=result)

    def fail(self, ticket: str, reason: str) -> None:
        """Fail a running request."""
        self._handle(Event.FAIL, ticket, error=reason)

    def stop(self) -> None:
        """Cancel the request. A running generation ends within two steps."""
        self._handle(Event.STOP, None)

    def show(self, shown: GenerationResult | ShownExample) -> None:
        """Show an earlier result or an example. An unfinished request keeps its status."""
        with self.lock:
            self._handle(Event.SHOW, None, notice="")
            self._update(shown=shown)

    def notify(self, notice: str) -> None:
        """Show a message below the status."""
        self._update(notice=notice)

    def _handle(self, event: Event, sender: str | None, **changes: object) -> bool:
        """Apply an event and `changes`, unless the state or the ticket `sender` rules it out."""
        sources, target = _TRANSITIONS[event]
        with self.lock:
            is_accepted = self.state in sources and sender in (None, self.ticket)
            if is_accepted:
                self._update(state=target, **changes)
        return is_accepted

    def _update(self, **changes: object) -> None:
        with self.lock:
            vars(self).update(changes, revision=self.revision + 1)


class VisitorRegistry:
    """All visitors, indexed by the key stored in their browser tab."""

    def __init__(self) -> None:
        self._visitors: dict[str, Visitor] = {}
        self._open_sessions: dict[str, str] = {}
        """Maps the session of each open page to its visitor key."""
        self._lock = threading.Lock()

    def __contains__(self, key: str | None) -> bool:
        return key in self._visitors

    def __getitem__(self, key: str | None) -> Visitor:
        """Return the visitor for a key, creating a new visitor if the key is unknown.

        A visitor with an empty key is never stored. Beyond `MAX_VISITORS`, another visitor is
        discarded: one without results if possible, and the least recently seen among equals.
        """
        if not key:
            return Visitor()
        with self._lock:
            if key not in self._visitors and len(self._visitors) >= MAX_VISITORS:
                self._discard(min(self._visitors, key=self._get_priority))
            visitor = self._visitors.setdefault(key, Visitor())
            visitor.seen = time.monotonic()
        return visitor

    def start_session(self, key: str, session: str) -> None:
        """Register an open page and discard visitors who left more than an hour ago."""
        with self._lock:
            self._open_sessions[session] = key
            if len(self._open_sessions) > MAX_VISITORS:
                del self._open_sessions[next(iter(self._open_sessions))]
            for absent in self._visitors.keys() - self._open_sessions.values():
                if time.monotonic() - self._visitors[absent].seen > _VISITOR_LIFETIME:
                    self._discard(absent)

    def end_session(self, session: str) -> None:
        """Record that a page was closed."""
        with self._lock:
            key = self._open_sessions.pop(session, None)
        _ = self[key]

    def _get_priority(self, key: str) -> tuple[bool, float]:
        visitor = self._visitors[key]
        return bool(visitor.history.results or visitor.is_busy), visitor.seen

    def _discard(self, key: str) -> None:
        visitor = self._visitors.pop(key)
        visitor.stop()
        visitor.history.delete_files()
