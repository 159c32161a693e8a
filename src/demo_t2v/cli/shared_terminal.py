"""Share the terminal between a progress bar and the text of libraries, users and forked workers.

Rich's live display would reformat that text, and its locks can hang a forked process. Here, text
erases the bar and passes through unchanged. The bar returns once the text has ended its line.
"""

from __future__ import annotations

import mmap
import re
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from typing import Any, Final, TextIO

from rich.console import Console
from rich.control import Control
from rich.segment import ControlType, Segment, Segments

from demo_t2v.core.operating_system import hold_during_fork

LOCK: Final = threading.RLock()
hold_during_fork(LOCK)  # a fork during a write would leave the stream locked in the child
_STATE: Final = mmap.mmap(-1, 2)
"""The bar's height and whether text occupies the cursor's line, shared with forked processes."""
_HEIGHT, _IS_OCCUPIED = range(2)
_ERASE_ROW: Final = Control(ControlType.CARRIAGE_RETURN, (ControlType.ERASE_IN_LINE, 2))
_INVISIBLE: Final = re.compile(r"\x1b\[[\d;?]*[mhl]")
_EMPTY_LAST_LINE: Final = re.compile(r"(\n|\r +|\r\x1b\[K|\x1b\[2K)\Z")


def draw_rows(console: Console, rows: list[list[Segment]]) -> None:
    """Replace the bar with `rows`, unless text occupies the line. The caller must hold `LOCK`."""
    height = max(len(rows), _STATE[_HEIGHT])
    if _STATE[_IS_OCCUPIED] or not height:
        return
    _STATE[_HEIGHT] = len(rows)
    first, *others = rows + [[]] * (height - len(rows))
    segments = [_ERASE_ROW.segment, *first]
    for row in others:
        segments += [Segment.line(), _ERASE_ROW.segment, *row]
    if others:  # erasing upward from the last row could hit a line from another process
        column = Segment.get_line_length(first)
        segments.append(Control.move_to_column(column, -len(others)).segment)
    console.print(Segments(segments), crop=False)


def end_line() -> None:
    """Start a new line if text occupies the current one."""
    if _STATE[_IS_OCCUPIED]:
        sys.stderr.write("\n")


class _SharedStream:
    """A line-buffered stream that erases the bar first. A log handler may keep it across bars."""

    def __init__(self, stream: TextIO, console: Console) -> None:
        self._stream = stream
        self.bar_console = console
        self._pending = ""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        with LOCK:
            self._pending += text
            if "\n" in text or "\r" in text:
                self.flush()
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def flush(self) -> None:
        with LOCK:
            text, self._pending = self._pending, ""
            if visible := _INVISIBLE.sub("", text).rstrip("\r"):
                draw_rows(self.bar_console, [])
                _STATE[_IS_OCCUPIED] = not _EMPTY_LAST_LINE.search(visible)
            self._stream.write(text)
            self._stream.flush()


@contextmanager
def share_terminal(console: Console) -> Iterator[None]:
    """Make room for all text that is written to the terminal while `console` draws a bar."""
    console.file = getattr(sys.stderr, "bar_console", console).file  # never a `_SharedStream`
    with ExitStack() as stack:
        for stream, redirect in ((sys.stderr, redirect_stderr), (sys.stdout, redirect_stdout)):
            if stream.isatty():
                shared: Any = _SharedStream(stream, console)
                stack.enter_context(redirect(shared))
                stack.callback(end_line)
                stack.callback(shared.flush)
        yield
