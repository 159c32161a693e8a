"""The JSON event stream that `--json` writes to stderr."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, suppress
from threading import Thread

from demo_t2v.cli.errors import ERROR_PREFIX


@contextmanager
def convert_stderr_to_json() -> Iterator[None]:
    """Convert every line on stderr, including library output, to a JSON object.

    Lines that are already JSON objects pass through. CLI errors become `{"event": "error", "text":
    ...}`, and all other lines become `{"event": "message", "text": ...}`.
    """
    sys.stderr.flush()
    events = os.dup(2)
    read, write = os.pipe()
    os.dup2(write, 2)
    os.close(write)
    reader = Thread(target=_convert_lines_to_json, args=(read, events), daemon=True)
    reader.start()
    # The reader expects UTF-8, whatever the encoding of the real stderr is.
    stream = os.fdopen(2, "w", 1, "utf-8", sys.stderr.errors, closefd=False)
    try:
        with redirect_stderr(stream):
            yield
    finally:
        stream.flush()
        os.dup2(events, 2)
        reader.join(timeout=5)  # a child process may keep the pipe open
        if not reader.is_alive():
            os.close(events)


def _convert_lines_to_json(read: int, events: int) -> None:
    with os.fdopen(read, encoding="utf-8", errors="replace") as lines:
        for line in lines:
            text = line.strip()
            if not _is_json_object(text):
                event = "error" if text.startswith(ERROR_PREFIX) else "message"
                message = text.removeprefix(ERROR_PREFIX)
                text = json.dumps({"event": event, "text": message}) if message else ""
            if text:
                with suppress(OSError):  # keep running if the reader has exited
                    os.write(events, f"{text}\n".encode())


def _is_json_object(text: str) -> bool:
    try:
        return isinstance(json.loads(text), dict)
    except ValueError:
        return False
