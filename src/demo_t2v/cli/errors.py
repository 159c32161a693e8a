"""Turn exceptions into a one-line message and an exit code."""

from __future__ import annotations

import errno
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import typer

from demo_t2v.cli.flag_names import suggest_option
from demo_t2v.core.devices import DEVICE_VARIABLE, as_device_error
from demo_t2v.core.errors import CommandStopped, RankError, UserError, get_user_notes
from demo_t2v.core.launch import add_rank_prefix, get_rank
from demo_t2v.core.messages import escape_control_characters
from demo_t2v.core.operating_system import is_closed_stdout_error
from demo_t2v.core.path_checks import describe_os_error
from demo_t2v.core.signals import StopSignal, prefer_stop_signal
from demo_t2v.core.unused_packages import diagnose_broken_package

ERROR_PREFIX: Final = "demo-t2v: "
_UsageError: Final[Any] = typer.BadParameter.__base__  # Typer may vendor Click


@contextmanager
def handle_cli_errors() -> Iterator[None]:
    """Turn exceptions into a one-line message and an exit code.

    To debug an error, run the CLI with `python -X dev`.
    """
    names_rank = False
    try:
        with prefer_stop_signal():
            yield
        return
    except (typer.Exit, BrokenPipeError):  # Typer exits silently on a closed pipe
        raise
    except StopSignal as stop:
        line, code = "stopped" if get_rank() == 0 else "", 128 + stop.signum
    except KeyboardInterrupt:
        line, code = "stopped", 130
    except _UsageError as error:
        line, code = _describe_usage_error(error), 2
    except CommandStopped as end:
        line, code = _append_notes(str(end), end), end.code
    except Exception as error:
        if is_closed_stdout_error(error):
            raise BrokenPipeError(errno.EPIPE, "stdout is closed") from None
        if sys.flags.dev_mode:
            raise
        line, code = _describe_error(as_device_error(error) or error)
        line = _append_notes(line, error)
        names_rank = isinstance(error, RankError)
    if line:
        line = add_rank_prefix(line) if code in (1, 2) and not names_rank else line
        typer.echo(f"{ERROR_PREFIX}{escape_control_characters(line)}", err=True)
    sys.exit(code)


@contextmanager
def advise_on_device_errors(
    advice: str = f"Set the environment variable {DEVICE_VARIABLE} to cpu",
    *,
    dtype_errors_only: bool = False,
) -> Iterator[None]:
    """Give device errors the advice of a command that lacks `--device` or `--dtype`."""
    try:
        yield
    except Exception as error:
        converted = as_device_error(error)
        if converted is None or (dtype_errors_only and not converted.is_dtype_error):
            raise
        converted.set_advice(advice)
        raise converted from None


def _append_notes(line: str, error: Exception) -> str:
    """Append what callers have added to an exception with `add_user_note`."""
    if not line:
        return ""
    for note in get_user_notes(error):
        line = f"{line.rstrip('.')}. {' '.join(note.split())}"
    return line


def _describe_error(error: Exception) -> tuple[str, int]:
    """Return a one-line message and the exit code for an exception."""
    message = " ".join(str(error).split())
    if isinstance(error, UserError):
        return message, 2
    if problem := diagnose_broken_package(error):
        return problem, 2
    if isinstance(error, OSError):
        if error.filename and error.strerror:
            message = f"{error.filename}: {describe_os_error(error, Path(str(error.filename)))}"
        is_user_error = error.errno == errno.ENAMETOOLONG
        return message, 2 if is_user_error else 1
    return f"{type(error).__name__}: {message}", 1


def _describe_usage_error(error: Any) -> str:
    """Return a usage error as one line, or "" if the help was printed instead."""
    if type(error).__name__ == "NoArgsIsHelpError":  # not exported by Typer
        typer.echo(error.message)
        return ""
    hint = _suggest_usage_fix(error)
    message = " ".join((error.message if hint else error.format_message()).split())
    message = message.replace(": Value error, ", ": ").removesuffix(".")  # pydantic's prefix
    if not message or error.ctx is None:  # a missing option value has no context
        return message
    command = " ".join(["demo-t2v", *error.ctx.command_path.split()[1:]])
    return f"{message}{hint} (see {command} --help)"


def _suggest_usage_fix(error: Any) -> str:
    """Suggest a fix for a usage error when Typer does not offer a hint of its own."""
    if "unexpected extra argument" in error.message:
        return "; put quotes around arguments that contain spaces"
    if "No such option" not in error.message or error.ctx is None:
        return ""
    return suggest_option(error.option_name, error.ctx)
