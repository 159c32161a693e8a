"""The process of one side, and its connection to the scheduler."""

from __future__ import annotations

import json
import os
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from typing import Any, NoReturn

from support.gpu.settings import ROOT, Settings


class Session:
    """Lets a side wait for its turn and report results. All other output goes to the side's log."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._commands = os.dup(0)
        self._messages = os.dup(1)
        os.dup2(2, 1)

    @contextmanager
    def turn(self, round_index: int | None = None) -> Iterator[None]:
        """Wait until all other sides are paused, and keep them paused within this context.

        A turn with a `round_index` also waits until the side's whole group has reached that round.
        """
        self.start_turn(round_index)
        yield
        self._send(event="released")

    def start_turn(self, round_index: int | None = None) -> None:
        """Wait until all other sides are paused. They stay paused until this side finishes."""
        self._send(event="ready", round=round_index)
        self._wait()

    def enter_background(self) -> None:
        """End any turn, and run without pauses until the next. Use it only for work on the CPU."""
        self._send(event="background")

    def report(self, kind: str, name: str, **values: Any) -> None:
        """Send a row of the table `kind`."""
        self._send(event="result", row={"kind": kind, "name": name, **values})

    def finish(self, status: str = "finished", detail: str = "") -> NoReturn:
        """Let the scheduler end this process and its children, without any cleanup or saving."""
        self._send(event=status, detail=detail)
        while True:
            self._wait()

    def require(self, *packages: str) -> None:
        """Skip this side unless the packages are installed. Call this before importing models.

        The Makefile installs torchvision and the official code's packages in separate folders.
        """
        sys.path += [str(ROOT / name) for name in ("scripts", "tests", ".venv/parity")]
        if "torchvision" in packages and find_spec("torchvision") is None:
            references = import_module("helpers.reference_packages")
            if references.FOLDER.is_dir():
                references.import_references()
        if missing := [name for name in packages if find_spec(name) is None]:
            self.finish("skipped", f"Install {', '.join(missing)}.")

    def _send(self, **message: Any) -> None:
        os.write(self._messages, f"{json.dumps(message)}\n".encode())

    def _wait(self) -> None:
        if not os.read(self._commands, 1):  # the scheduler has exited
            os._exit(1)


def main() -> None:
    function, options, settings = json.loads(sys.argv[1])
    module, _, name = function.rpartition(".")
    session = Session(Settings(**settings))
    try:
        getattr(import_module(module, __package__), name)(session, **options)
    except Exception:
        traceback.print_exc()
        sys.stderr.flush()
        os._exit(1)  # a normal exit could wait for data workers and process groups
    session.finish()


if __name__ == "__main__":
    main()
