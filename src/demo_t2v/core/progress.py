"""Name the slow phases of a command, so that the CLI can show what it is waiting for.

A display belongs to the thread that opened it. Without a display, reporting a phase does nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Final, Protocol

from demo_t2v.core.operating_system import call_after_fork

Advance = Callable[[int], object]
"""Adds completed units of work to a phase."""


class PhaseDisplay(Protocol):
    """A progress display that can show nested phases."""

    def show_phase(self, label: str, total: int | None) -> AbstractContextManager[Advance]:
        """Show a phase inside the `with` block."""

    def pause(self) -> AbstractContextManager[None]:
        """Leave the terminal to other output inside the `with` block."""


_DISPLAY: Final[ContextVar[PhaseDisplay | None]] = ContextVar("display", default=None)


def _detach_display() -> None:
    """Keep a forked worker from drawing, because it may inherit the display's lock while held."""
    _DISPLAY.set(None)


call_after_fork(_detach_display)


@contextmanager
def use_display(display: PhaseDisplay) -> Iterator[None]:
    """Send the phases that start inside the `with` block to `display`."""
    token = _DISPLAY.set(display)
    try:
        yield
    finally:
        _DISPLAY.reset(token)


def report_phase(label: str, total: int | None = None) -> AbstractContextManager[Advance]:
    """Label the work inside the `with` block. `total` is its number of units, if known."""
    display = _DISPLAY.get()
    if display is None:
        return nullcontext(lambda _: None)
    return display.show_phase(label, total)


@contextmanager
def report_long_phase(label: str, total: int) -> Iterator[Advance]:
    """Report a phase that takes minutes, with a tqdm bar if there is no display."""
    if _DISPLAY.get() is not None:
        with report_phase(label, total) as advance:
            yield advance
        return
    from huggingface_hub.utils.tqdm import tqdm  # slow import

    with tqdm(  # type: ignore[no-untyped-call]
        total=total, unit="", unit_scale=True, desc=label, disable=None
    ) as bar:
        yield bar.update


def report_download(name: str) -> AbstractContextManager[object]:
    """Make room for the Hub client's progress bars, or report a phase if they are disabled."""
    from huggingface_hub.utils.tqdm import are_progress_bars_disabled  # slow import

    display = _DISPLAY.get()
    if display is None or are_progress_bars_disabled():
        return report_phase(f"downloading {name}")
    return display.pause()
