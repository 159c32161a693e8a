"""Runs the CLI inside the test process."""

import contextlib
import functools
import re
import subprocess
from collections.abc import Iterator, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

from typer import testing

from demo_t2v.cli import app, escape_unencodable_output
from demo_t2v.cli.flag_names import normalize_flag
from helpers.program import assert_one_line

# Cache the Typer command tree, which takes 0.1 s to build.
testing._get_command = functools.cache(testing._get_command)

_FLAG = re.compile(r"(?<![\w-])--([a-z][\w-]*)")
_OTHER_COMMANDS = (
    r"in `demo-t2v [a-z ]+`, pass \S+",
    r"`[^`]*\b(?:demo-t2v|pip) [^`]*`",
    r"--[a-z-]+, or with `\w+` in a config",
    r"Use the same .* to evaluate both again.*",
    r"was converted with --start-motion",
)
"""The parts of an error that may name the flags of another command."""


class _Runner(testing.CliRunner):
    @contextlib.contextmanager
    def isolation(self, *arguments: Any, **options: Any) -> Iterator[Any]:
        with super().isolation(*arguments, **options) as streams:
            escape_unencodable_output()  # the CLI entry point calls this first
            yield streams


def run(folder: Path, *words: object) -> subprocess.CompletedProcess[str]:
    """Run the CLI in `folder`, like `program.run` but without starting a process."""
    with contextlib.chdir(folder):
        runner, arguments = _Runner(), [str(word) for word in words]
        done = runner.invoke(app, arguments, catch_exceptions=False)
    if done.exit_code:
        assert_flags_exist(arguments, done.stderr.rpartition("demo-t2v: ")[2])
    return subprocess.CompletedProcess(words, done.exit_code, done.stdout, done.stderr)


def keep_last_model(*words: object) -> list[object]:
    """Let a test case's `--model` replace that of a shared command. The CLI refuses two."""
    first, *others = (index for index, word in enumerate(words) if word == "--model")
    return [*words[:first], *words[first + 2 :]] if others else [*words]


def assert_flags_exist(arguments: Sequence[str], message: str) -> None:
    """Assert that the command has each flag that `message` names and the user did not type."""
    command = testing._get_command(app)
    for word in arguments:
        commands = getattr(command, "commands", {})
        command = commands.get(word) or commands.get("protocol") or command
    if hasattr(command, "commands"):  # no command was selected
        return
    flags = [flag for option in command.params for flag in (*option.opts, *option.secondary_opts)]
    known = {*map(normalize_flag, _FLAG.findall(" ".join([*flags, "--help", *arguments])))}
    advised = _FLAG.findall(re.sub("|".join(_OTHER_COMMANDS), "", message))
    missing = [flag for flag in advised if normalize_flag(flag) not in known]
    assert not missing, f"`{command.name}` has no option --{missing[0]}, but prints: {message}"


@contextlib.contextmanager
def reuse_model(loaded: dict[str, Any]) -> Iterator[None]:
    """Let `generate` keep its last model in `loaded`, as interactive mode does."""
    command = import_module("demo_t2v.cli.generate")
    reusing = functools.partial(command.generate_videos, loaded=loaded)
    with patch.object(command, "generate_videos", reusing):
        yield


def assert_refused(folder: Path, line: str, *words: object) -> None:
    """Assert that the CLI exits with code 2, prints a one-line error and writes no output."""
    assert_one_line(run(folder, *words), 2, line)
    assert not (folder / "outputs").exists()
