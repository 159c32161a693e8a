"""Progress bars on stderr."""

from __future__ import annotations

import os
import sys
import textwrap
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, Final

import typer
from rich.console import Console
from rich.progress import (
    BarColumn,
    Progress,
    Task,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)
from rich.table import Column
from rich.text import Text

from demo_t2v.cli.shared_terminal import LOCK, draw_rows, end_line, share_terminal
from demo_t2v.core.launch import get_rank
from demo_t2v.core.messages import escape_control_characters
from demo_t2v.core.progress import Advance, use_display

_REFRESH_SECONDS: Final = 0.1
_ESTIMATE_SECONDS: Final = 1800
"""Window of the speed estimate. It must span two steps, which can take minutes on a CPU."""


@dataclass
class ProgressBar:
    """A progress bar on stderr."""

    bar: Any
    task: Any

    def advance(self, count: int = 1) -> None:
        """Add `count` completed steps."""
        self.bar.advance(self.task, count)

    def update(self, count: int, note: str = "") -> None:
        """Set the number of completed steps and the status text shown after the bar."""
        self.bar.update(self.task, completed=count, note=escape_control_characters(note))

    def print_line(self, line: str, wrap: bool = False) -> None:
        """Print a line above the bar. `wrap` breaks it between words if the bar is visible."""
        line = escape_control_characters(line)
        if self.bar.disable:
            typer.echo(line, err=True)
            return
        end_line()
        line = textwrap.fill(line, self.bar.console.width) if wrap else line
        sys.stderr.write(f"{line}\n")  # on Windows, typer.echo would not erase the bar
        self.bar.refresh()

    @contextmanager
    def show_phase(self, label: str, total: int | None) -> Iterator[Advance]:
        """Show a phase below the bar, or in its place if the bar has no total."""
        # A notebook cannot move the cursor up, so a second row would add a line with every refresh.
        is_notebook = os.environ.get("TERM") == "xterm-color"  # set by Jupyter for `!` commands
        replaced = [task for task in self.bar.tasks if task.total is None or is_notebook]
        with self._hide(replaced):
            phase = self.bar.add_task(escape_control_characters(label), total=total, note="")
            done = 0

            def advance(count: int) -> None:
                nonlocal done
                done += count
                note = f"{min(done / total, 1):.0%}" if total else f"{done:,} done"
                self.bar.update(phase, completed=done, note=note)

            try:
                yield advance
            finally:
                self.bar.remove_task(phase)

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Remove the bar from the terminal inside the `with` block."""
        with self._hide(self.bar.tasks):
            self.bar.refresh()
            yield

    @contextmanager
    def _hide(self, tasks: list[Task]) -> Iterator[None]:
        visible = [task.id for task in tasks if task.visible]
        for task in visible:
            self.bar.update(task, visible=False)
        try:
            yield
        finally:
            for task in visible:
                self.bar.update(task, visible=True)


class _Progress(Progress):
    """Draws on the shared terminal instead of starting Rich's live display."""

    def start(self) -> None:
        self._stopped = threading.Event()
        if not self.disable:
            self.console.show_cursor(False)
            self._thread = threading.Thread(target=self._refresh_until_stopped, daemon=True)
            self._thread.start()

    def stop(self) -> None:
        self.refresh()
        self._stopped.set()
        if not self.disable:
            with LOCK:
                draw_rows(self.console, [])
                self.console.show_cursor(True)
            self._thread.join(timeout=2)  # outside the lock, which the thread may be waiting for

    def refresh(self) -> None:
        with LOCK:
            if not (self.disable or self._stopped.is_set()):
                # The terminal's echo of Ctrl-C would otherwise wrap and leave a stale row behind.
                options = self.console.options.update_width(self.console.width - len("^C"))
                rows = self.console.render_lines(self.get_renderable(), options, pad=False)
                draw_rows(self.console, rows)

    def _refresh_until_stopped(self) -> None:
        while not self._stopped.wait(_REFRESH_SECONDS):
            self.refresh()


class _TimeColumn(TimeRemainingColumn):
    """Shows the remaining time, or the elapsed time if there is no estimate."""

    def render(self, task: Task) -> Text:
        if task.time_remaining:
            return super().render(task) + " left"
        return TimeElapsedColumn().render(task)


@contextmanager
def progress_bar(name: str, total: int | None, quiet: bool = False) -> Iterator[ProgressBar]:
    """Show a progress bar on stderr if stderr is a terminal and this process is rank 0.

    `total` is the number of steps, or None if unknown. `quiet` hides the bar. The bar also shows
    the phases that the code inside the `with` block names with `report_phase`.
    """
    console = Console(stderr=True, emoji=False)
    is_shown = sys.stderr.isatty() and console.is_interactive  # FORCE_COLOR fools Rich
    texts = (
        TextColumn("{task.description}", markup=False),
        TextColumn("{task.fields[note]}", markup=False),
    )
    columns = (texts[0], BarColumn(), _TimeColumn(table_column=Column(no_wrap=True)), texts[1])
    hidden = quiet or not is_shown or get_rank() != 0
    progress = _Progress(
        *columns, console=console, disable=hidden, speed_estimate_period=_ESTIMATE_SECONDS
    )
    with nullcontext() if hidden else share_terminal(console), progress:
        bar = ProgressBar(progress, progress.add_task(name, total=total, note=""))
        with use_display(bar):
            yield bar
