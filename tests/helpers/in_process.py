"""Runs the CLI inside the test process."""

import contextlib
import functools
import subprocess
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

from typer import testing

from demo_t2v.cli import app, escape_unencodable_output
from helpers.program import assert_one_line

# Cache the Typer command tree, which takes 0.1 s to build.
testing._get_command = functools.cache(testing._get_command)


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
    return subprocess.CompletedProcess(words, done.exit_code, done.stdout, done.stderr)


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
