"""What every command prints: progress bars, tables, warnings, and errors in one line."""

from __future__ import annotations

import errno
import logging
import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from io import BufferedWriter, FileIO, TextIOWrapper
from pathlib import Path
from typing import Any, Final, TextIO

import typer
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
from rich.segment import Segment

from demo_t2v.core.atomic_io import reason
from demo_t2v.core.devices import as_device_error
from demo_t2v.core.errors import Stopped, UserError
from demo_t2v.core.launch import rank
from demo_t2v.core.messages import printable

ERROR_PREFIX: Final = "demo-t2v: "
_SHOWN: Final = 3
"""Warnings of one kind that are shown; the others are counted."""
_INSTEAD: Final = {
    "--duration": ("--frames", "--fps"),
    "--resolution": ("--height", "--width"),
    "--size": ("--height", "--width"),
}
"""Options of other programs, with those that say the same here."""
_UsageError: Final[Any] = typer.BadParameter.__base__  # of Typer's own copy of click, or of click


@dataclass
class Bar:
    """A progress bar on stderr."""

    bar: Any
    task: Any

    def advance(self, count: int = 1) -> None:
        """Add `count` completed steps."""
        self.bar.advance(self.task, count)

    def update(self, count: int, note: str = "") -> None:
        """Set the number of completed steps, and the text behind the bar."""
        self.bar.update(self.task, completed=count, note=printable(note))

    def print_line(self, line: str) -> None:
        """Print a line, above the bar if it is shown."""
        line = printable(line)
        if self.bar.disable:
            typer.echo(line, err=True)
        else:
            self.bar.console.print(line, highlight=False, markup=False)


@contextmanager
def progress(name: str, total: int | None, quiet: bool = False) -> Iterator[Bar]:
    """A progress bar on stderr, shown only on a terminal and in the first process.

    `total` is the number of steps; None if it is not known. `quiet` hides the bar.
    """
    console = Console(stderr=True)
    is_shown = sys.stderr.isatty() and console.is_terminal  # with FORCE_COLOR every file is one
    texts = (TextColumn("{task.description}"), TextColumn("{task.fields[note]}"))
    columns = (texts[0], BarColumn(), TimeRemainingColumn(), texts[1])
    hidden = quiet or not is_shown or rank() != 0
    with Progress(*columns, console=console, transient=True, disable=hidden) as bar:
        yield Bar(bar, bar.add_task(name, total=total, note=""))


def print_tables(*tables: RenderableType) -> None:
    """Print tables on stdout. Names in them may have square brackets, which are no markup."""
    console = Console(highlight=False, markup=False)
    for table in tables:
        console.print(_Printable(table), crop=False)


@dataclass
class _Printable:
    """A table whose texts have no control characters."""

    table: RenderableType

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for text, style, control in console.render(self.table, options):
            yield Segment(text if control else printable(text), style, control)


class _Warnings(logging.Handler):
    """Prints the first warnings of each kind on stderr, and counts the others.

    Those that one line of the code logs are of one kind. The same text is printed once. A record
    with the attribute `each` is always printed.
    """

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.counts: Counter[tuple[str, int]] = Counter()
        self.hidden: dict[tuple[str, int], tuple[int, str]] = {}
        self.shown: set[str] = set()

    def emit(self, record: logging.LogRecord) -> None:
        kind, each = (record.pathname, record.lineno), hasattr(record, "each")
        line = printable(self.format(record))
        if line in self.shown and not each:
            return
        self.counts[kind] += 1
        if self.counts[kind] <= _SHOWN or each:
            self.shown.add(line)
            print(line, file=sys.stderr)  # above a progress bar, which typer.echo writes into
        else:
            self.hidden[kind] = self.hidden.get(kind, (0, ""))[0] + 1, line

    def flush(self) -> None:
        """Print how many warnings of each kind were not shown, and the last one."""
        for count, line in self.hidden.values():
            typer.echo(
                f"Suppressed {count:,} similar warning{'s' * (count != 1)}. The last was: {line}",
                err=True,
            )
        self.hidden.clear()


@contextmanager
def counted_warnings() -> Iterator[None]:
    """Show three warnings of a kind, and their number at the end.

    This is for warnings that no other handler of `logging` takes.
    """
    before, handler = logging.lastResort, _Warnings()
    logging.lastResort = handler
    try:
        yield
    finally:
        logging.lastResort = before
        handler.flush()


class _LastingFile(FileIO):
    """A file that leads nowhere once its reader has gone: a program, or a closed terminal.

    A full disk loses the text alone.
    """

    def write(self, content: Any, /) -> int:
        try:
            return super().write(content)
        except OSError as error:
            if error.errno in (errno.EPIPE, errno.EIO):
                _lead_nowhere(self.fileno())  # for libraries and other processes, too
            return len(content)


def _lead_nowhere(number: int) -> None:
    """Open the null device as a file descriptor."""
    null = os.open(os.devnull, os.O_RDWR)
    if null != number:
        os.dup2(null, number)
        os.close(null)


def keep_streams() -> None:
    """Let the program go on where a standard stream is closed, or the reader of stderr goes.

    Without a stream, the next file that is opened would get its number, and its texts.
    """
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            _lead_nowhere(number)
            mode = "w" if number else "r"
            stream = os.fdopen(number, mode, encoding="utf-8", closefd=False)
            setattr(sys, name, stream)
            setattr(sys, f"__{name}__", stream)
    is_own = sys.stderr is sys.__stderr__  # and no test's
    if is_own:
        file, errors = BufferedWriter(_LastingFile(2, "w", closefd=False)), sys.stderr
        sys.stderr = TextIOWrapper(file, errors.encoding, errors.errors, line_buffering=True)


@contextmanager
def only_reports_on_stdout() -> Iterator[TextIO]:
    """Yield the stream of stdout; what libraries and compilers print there goes to stderr.

    The program goes on when the reader of stdout has gone.
    """
    sys.stdout.flush()
    with TextIOWrapper(BufferedWriter(_LastingFile(os.dup(1), "w"))) as report:
        os.dup2(2, 1)
        try:
            with redirect_stdout(sys.stderr):
                yield report
        finally:
            os.dup2(report.fileno(), 1)


@contextmanager
def one_line_errors() -> Iterator[None]:
    """Turn an exception into one line on stderr and an exit code; `python -X dev` shows all."""
    try:
        yield
        return
    except (typer.Exit, BrokenPipeError):  # who reads the output has closed it: Typer says nothing
        raise
    except KeyboardInterrupt:
        line, code = "stopped", 130
    except _UsageError as error:
        line, code = _describe_usage(error), 2
    except Stopped as end:
        line, code = str(end), end.code
    except Exception as error:
        if sys.flags.dev_mode:
            raise
        line, code = _describe(as_device_error(error) or error)
    if line:
        typer.echo(f"{ERROR_PREFIX}{printable(line)}", err=True)
    sys.exit(code)


def _describe(error: Exception) -> tuple[str, int]:
    """The error as one line, and the exit code."""
    message = " ".join(str(error).split())
    if isinstance(error, UserError):
        return message, 2
    if isinstance(error, OSError):
        if error.filename and error.strerror:
            message = f"{error.filename}: {reason(error, Path(str(error.filename)))}"
        return message, 2 if error.errno == errno.ENAMETOOLONG else 1  # a name that was given
    return f"{type(error).__name__}: {message}", 1


def _describe_usage(error: Any) -> str:
    """Typer's message as one line, or ours; empty where Typer has printed the help."""
    remedy = _remedy(error)
    message = " ".join((error.message if remedy else error.format_message()).split())
    message = message.replace(": Value error, ", ": ").removesuffix(".")  # of pydantic
    if not message or error.ctx is None:  # an option without its value has no context
        return message
    command = " ".join(["demo-t2v", *error.ctx.command_path.split()[1:]])
    return f"{message}{remedy} (see {command} --help)"


def _remedy(error: Any) -> str:
    """What would be right, where Typer does not know it."""
    if "unexpected extra argument" in error.message:
        return "; put quotes around arguments that contain spaces"
    if "No such option" not in error.message or error.ctx is None:
        return ""
    parameters = error.ctx.command.params
    flags = {flag for parameter in parameters for flag in parameter.opts}
    if flags.issuperset(instead := _INSTEAD.get(error.option_name, [""])):
        return f"; use {' and '.join(instead)}"
    takes_keys = any("KEY=VALUE" in (parameter.metavar or "") for parameter in parameters)
    if takes_keys and "--frames" not in flags:  # otherwise its keys are flags
        return "; pass config keys as key=value"
    return ""
