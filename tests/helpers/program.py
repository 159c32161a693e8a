"""Runs the command line as a process and reads its messages on stderr."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).parents[2]
PYTHON = f"{os.environ['FORK_SERVER']}/python"
"""Starts in a tenth of a second; `fork_server` says how it differs from `sys.executable`."""
COMMAND = (PYTHON, "-m", "demo_t2v")
ON_GPU = (PYTHON, f"{ROOT}/scripts/gpu/fake_gpu.py")
"""The program on a pretended GPU."""
TIMEOUT = 1200  # seconds; only a program that hangs takes longer
ENVIRONMENT = os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "COLUMNS": "100"}
# `ninja` is in the interpreter's folder, which need not be on the path. With the one of the system,
# DeepSpeed would compile again, for minutes.
FOLDERS = (os.environ["FORK_SERVER"], str(Path(sys.executable).parent), os.environ["PATH"])
ENVIRONMENT |= {"PATH": os.pathsep.join(FOLDERS)}


def run(
    folder: Path,
    *words: object,
    limit: Callable[[], None] | None = None,
    command: tuple[str, ...] = COMMAND,
) -> subprocess.CompletedProcess[str]:
    """Run the program in `folder`; `limit` runs in the child and turns coverage off."""
    environment = ENVIRONMENT
    if limit is not None:
        command = (sys.executable, "-m", "demo_t2v")
        environment = {k: v for k, v in ENVIRONMENT.items() if not k.startswith("COVERAGE")}
    return subprocess.run(
        [*command, *map(str, words)],
        cwd=folder,
        env=environment,
        preexec_fn=limit,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )


def messages(stderr: str) -> list[str]:
    """The lines of text on stderr; of the events of `--json`, only errors and messages."""
    prefixes = {"error": "demo-t2v: ", "message": ""}
    lines = []
    for line in stderr.splitlines():
        event = json.loads(line) if line.startswith('{"event"') else None
        if event is None:
            lines.append(line)
        elif event["event"] in prefixes:
            lines.append(prefixes[event["event"]] + event["text"])
    return lines


def assert_one_line(done: subprocess.CompletedProcess[str], code: int, *parts: str) -> None:
    """Assert that the program exited with `code` and one line on stderr with all `parts`."""
    assert done.returncode == code, done.stderr
    (line,) = messages(done.stderr)
    assert line.startswith("demo-t2v: ")
    for part in parts:
        assert part in line


def free_port() -> int:
    """A port of this machine that the system says is free."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])
