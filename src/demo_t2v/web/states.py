"""The states of a visitor's request, and the events that lead from one state to another."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import Enum, auto
from typing import Final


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
    DROP = auto()
    """The queue refused or lost the request."""
    START = auto()
    PROGRESS = auto()
    FINISH = auto()
    FAIL = auto()
    STOP = auto()
    SHOW = auto()
    """The visitor selected an example or an earlier result."""


BUSY_STATES: Final = frozenset({State.QUEUED, State.RUNNING})
_RESTING_STATES: Final = frozenset(State) - BUSY_STATES
TRANSITIONS: Final[Mapping[Event, tuple[Collection[State], State]]] = {
    Event.SUBMIT: (_RESTING_STATES, State.QUEUED),
    Event.DROP: ({State.QUEUED}, State.FAILED),
    Event.START: ({State.QUEUED}, State.RUNNING),
    Event.PROGRESS: ({State.RUNNING}, State.RUNNING),
    Event.FINISH: ({State.RUNNING}, State.DONE),
    Event.FAIL: ({State.RUNNING}, State.FAILED),
    Event.STOP: (BUSY_STATES, State.STOPPED),
    Event.SHOW: (_RESTING_STATES, State.IDLE),
}
"""The states that accept each event, and the state that follows. Other states ignore the event."""
