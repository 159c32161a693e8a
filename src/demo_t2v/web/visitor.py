"""Server-side state of each visitor, which survives a page reload."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from typing import Final

from demo_t2v.core.limits import MAX_VISITORS
from demo_t2v.web.fields import RequestError
from demo_t2v.web.generation import StepUpdate
from demo_t2v.web.history import GenerationResult, History

Update = StepUpdate | GenerationResult
_UPDATE_INTERVAL: Final = 0.5
"""Seconds between UI updates. More frequent updates slow down the generation."""
_DISCONNECT_TIMEOUT: Final = 60.0
"""How long a generation keeps running after its browser tab disconnects, in seconds."""
_VISITOR_LIFETIME: Final = 3600.0
"""Seconds after which the state of a closed browser tab is discarded."""
_ABANDONED: Final = (
    "The generation was canceled because this page was offline or inactive for a minute. Submit "
    "the request again."
)


class BackgroundGeneration:
    """Runs a generation in a background thread and passes its result to `keep`.

    The generation is canceled if no browser tab polls it for a minute.
    """

    def __init__(
        self,
        generate: Callable[[], Iterator[Update]],
        keep: Callable[[GenerationResult], object],
    ) -> None:
        self.last: Update | Exception | None = None
        """The latest progress update with the newest previews, or the final result or error."""
        self._generate, self._on_result = generate, keep
        self._stopped = False
        self._last_polled = time.monotonic()
        # ZeroGPU reads the visitor's HTTP request from the Gradio event's context variables.
        context = copy_context()
        self._thread = threading.Thread(target=context.run, args=(self._run,), daemon=True)
        self._thread.start()

    @property
    def is_running(self) -> bool:
        """True while more updates can arrive."""
        return self._thread.is_alive()

    def stop(self) -> None:
        """Cancel the generation within two steps and discard its result."""
        self._stopped = True

    def poll(self) -> Update | Exception | None:
        """Return the latest update and reset the disconnect timeout."""
        self._last_polled = time.monotonic()
        return self.last

    def stream_updates(self) -> Iterator[Update | Exception | None]:
        """Yield the latest update twice per second, and once more when the generation ends."""
        is_running = True
        while is_running:
            self._thread.join(_UPDATE_INTERVAL)
            is_running = self.is_running
            yield self.poll()

    def _run(self) -> None:
        previews: tuple[str, ...] = ()
        try:
            for update in self._generate():  # leaving the loop closes the generator
                if isinstance(update, GenerationResult):
                    if self._stopped:
                        History((update,)).delete_files()
                        break
                    self._on_result(update)
                    self.last = update
                elif self._stopped:
                    break
                elif time.monotonic() - self._last_polled > _DISCONNECT_TIMEOUT:
                    self.last = RequestError(_ABANDONED)
                    break
                else:
                    previews = update.previews or previews
                    self.last = replace(update, previews=previews)
        except Exception as error:
            self.last = error
        if not isinstance(self.last, GenerationResult | Exception):
            self.last = RequestError("Stopped.")


@dataclass
class Visitor:
    """The history and the latest generation of one browser tab."""

    history: History = field(default_factory=History)
    work: BackgroundGeneration | None = None
    waits: bool = False
    """True while a request is waiting in the queue."""
    seen: float = 0.0
    """The time at which the tab last sent a request or was closed."""
    is_stopped: bool = False
    """True if the user has stopped the latest request."""

    @property
    def is_busy(self) -> bool:
        """True while a request is waiting or running."""
        return self.waits or (self.work is not None and self.work.is_running)

    def start(self, generate: Callable[[], Iterator[Update]]) -> BackgroundGeneration:
        """Start a generation and add its result to the history when it finishes."""
        self.work, self.waits = BackgroundGeneration(generate, self._add_to_history), False
        return self.work

    def stop(self) -> None:
        """Cancel and discard the current generation."""
        if self.work:
            self.work.stop()
        self.work, self.waits = None, False
        self.is_stopped = True

    def _add_to_history(self, result: GenerationResult) -> None:
        self.history = self.history.add(result)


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
        return bool(visitor.history.results or visitor.work), visitor.seen

    def _discard(self, key: str) -> None:
        visitor = self._visitors.pop(key)
        visitor.stop()
        visitor.history.delete_files()
