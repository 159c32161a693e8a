"""The command line.

Exit codes are 2 for bad input, 1 for a failure, 130 for Ctrl-C, and 143 for a training that SIGTERM
stops. Each prints one line on stderr.
"""

from __future__ import annotations

import codecs
import gc
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from importlib import import_module
from io import TextIOWrapper
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any, Final, NoReturn

import typer
from typer.core import TyperGroup

from demo_t2v.cli.flag_names import flag_name
from demo_t2v.cli.terminal import (
    counted_warnings,
    keep_streams,
    one_line_errors,
)
from demo_t2v.config.inference import flag, inference_options
from demo_t2v.core.errors import UserError
from demo_t2v.core.launch import exit_process
from demo_t2v.core.messages import quoted


class Commands(Mapping[str, Any]):
    """Commands by name, in the order of the help. Looking one up imports its module."""

    names: Final = (
        *("generate", "grid", "explain", "info", "web", "card", "train", "learn-motion"),
        *("evaluate", "data", "download", "convert"),
    )

    def __getitem__(self, name: str) -> Any:
        if name not in self.names:
            raise KeyError(name)
        return _command(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self.names)

    def __len__(self) -> int:
        return len(self.names)


@cache
def _command(name: str) -> Any:
    """Typer's command or group of a name.

    Its module has a function or a Typer of this name, and may have `SETTINGS` for Typer.
    """
    part = __getattr__(name.replace("-", "_"))
    alone = typer.Typer()
    if isinstance(part, typer.Typer):
        alone.add_typer(part, name=name)
    else:
        module = sys.modules[part.__module__]
        alone.command(name, **getattr(module, "SETTINGS", {}))(part)
    return typer.main.get_group(alone).commands[name]


def __getattr__(name: str) -> Any:
    """The function or Typer of a command, as programs import it from here."""
    if name.replace("_", "-") not in Commands.names:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import_module(f"{__name__}.{name}")
    return globals()[name]


class _Package(ModuleType):
    """This package, in which a command's name is its function, not the module of the same name."""

    def __setattr__(self, name: str, value: Any) -> None:
        is_command = isinstance(value, ModuleType) and name.replace("_", "-") in Commands.names
        super().__setattr__(name, getattr(value, name) if is_command else value)


sys.modules[__name__].__class__ = _Package


class Program(TyperGroup):
    """All commands. The errors of each end here, with one line on stderr and an exit code."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options | {"commands": Commands()})

    def main(self, *args: Any, **options: Any) -> NoReturn:
        """Run the program and exit."""
        with one_line_errors():  # wrong usage
            sys.exit(super().main(*args, **options | {"standalone_mode": False}) or 0)

    def invoke(self, ctx: Any) -> Any:
        """Run the command that the arguments name."""
        with one_line_errors(), counted_warnings():  # before Typer treats some errors in its way
            _check_working_folder()
            return super().invoke(ctx)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Expand `~` in the words of options, and parse them."""
        _adapt_options(self.get_params(ctx))
        words: list[str] = super().parse_args(ctx, [_expand_home(word) for word in args])
        return words

    def get_command(self, ctx: Any, name: str) -> Any:
        """The command of a name; None if there is none."""
        command = super().get_command(ctx, name)
        if command is not None:
            _adapt_options(_parameters(command, ctx))
        return command

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """The command of the first word. Raises a usage error for a prompt in its place."""
        if " " in args[0] and not ctx.resilient_parsing:  # as for completion
            ctx.fail(
                f"{quoted(args[0])} is not a command. To generate a video, use `demo-t2v "
                "generate PROMPT`."
            )
        return super().resolve_command(ctx, args)


def _parameters(command: Any, ctx: Any) -> Iterator[Any]:
    """The parameters of a command and of those below it."""
    yield from command.get_params(ctx)
    for below in getattr(command, "commands", {}).values():
        yield from _parameters(below, ctx)


def _adapt_options(parameters: Iterable[Any]) -> None:
    """Give options `-o` for `--out`, and a help without `--json <bool>`."""
    for parameter in parameters:
        if getattr(parameter, "is_flag", False) and parameter.metavar is None:
            parameter.metavar = ""
        if parameter.opts == ["--out"]:
            parameter.opts.append("-o")


def _check_working_folder() -> None:
    """Raise UserError if the working folder was deleted: libraries end the process without it."""
    try:
        Path.cwd()
    except FileNotFoundError:
        raise UserError(
            "The current directory no longer exists. Change to another directory."
        ) from None


def _expand_home(word: str) -> str:
    """`--out=~/videos` with the home folder, which shells expand only behind a space."""
    name, equals, value = word.partition("=")
    if not (name.startswith("--") and (value == "~" or value.startswith("~/"))):
        return word
    # The configuration knows which of its options are paths.
    if name in ("--prompt", *map(flag, inference_options())):
        return word
    return f"{name}{equals}{Path(value).expanduser()}"


app = typer.Typer(
    cls=Program,
    pretty_exceptions_enable=False,
    no_args_is_help=True,
    help="Text to video with decomposed content and motion.",
    context_settings={"help_option_names": ["-h", "--help"], "token_normalize_func": flag_name},
)


def main() -> None:
    """Run the program and end the process with its exit code."""
    # The imports of torch and diffusers make half a million objects. At the default of 700 the
    # collector takes an eighth of their time.
    gc.set_threshold(50_000)
    if "OMP_WAIT_POLICY" not in os.environ:
        # Threads of PyTorch that wait keep their core busy for milliseconds. Beside another busy
        # program that takes three times as long; a shorter wait costs nothing on an idle machine.
        os.environ.setdefault("GOMP_SPINCOUNT", "2000")
    keep_streams()
    print_any_letter()  # while stderr is still the file or terminal that Python opened
    # Starts here because usage errors and imports print lines on stderr, too.
    events = sys.argv[1:2] in (["generate"], ["grid"]) and "--json" in sys.argv
    context: AbstractContextManager[None] = nullcontext()
    if events:
        from demo_t2v.cli.events import events_on_stderr

        context = events_on_stderr()
    try:
        with context:
            app(prog_name="demo-t2v")
    except SystemExit as end:
        exit_process(int(end.code or 0))


def print_any_letter() -> None:
    """Let stdout and stderr take letters that their encoding lacks."""
    codecs.register_error(_escape_letter.__name__, _escape_letter)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors=_escape_letter.__name__)


def _escape_letter(error: UnicodeError) -> tuple[str | bytes, int]:
    """For letters of file names that stdout cannot encode: bytes that were no UTF-8 stay as they
    are, and others become an escape sequence.
    """
    assert isinstance(error, UnicodeEncodeError)
    error.end = error.start + 1  # the next letter may be of the other kind
    was_no_utf8 = "\udc80" <= error.object[error.start] <= "\udcff"
    return codecs.lookup_error("surrogateescape" if was_no_utf8 else "backslashreplace")(error)


def _print_version(requested: bool) -> None:
    if requested:
        from importlib.metadata import version

        typer.echo(f"demo-t2v {version('demo-t2v')}")
        raise typer.Exit


@app.callback()
def _options(
    _version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Print the version."
        ),
    ] = False,
) -> None:
    pass
