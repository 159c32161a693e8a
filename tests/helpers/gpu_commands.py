"""Runs the commands of a GPU test as a user would, and measures their memory."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import psutil
import pytest
from numpy.typing import NDArray
from PIL import Image

from helpers import program

PROBE = Path(__file__).with_name("gpu_probe")


@dataclass(frozen=True)
class Peak:
    """The peak memory of a command's largest process in GiB, without the CUDA context."""

    reserved: float
    allocated: float
    ram: float
    kernels: int
    """The process's calls of fused kernels without gradients, including a few of the self-test."""
    backward_kernels: int
    replays: int


class Command:
    """A running command, whose output goes to a file."""

    def __init__(
        self, words: Sequence[str], folder: Path, environment: dict[str, str], deadline: float
    ) -> None:
        self.records = Path(tempfile.mkdtemp(prefix="command-", dir=folder))
        self.deadline = deadline
        self.started = time.monotonic()
        with (self.records / "output").open("wb") as output:
            self.process = subprocess.Popen(
                words,
                cwd=folder,
                env=environment | {"GPU_PROBE_FOLDER": str(self.records)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    @property
    def output(self) -> str:
        return (self.records / "output").read_text("utf-8", errors="replace")

    @property
    def peak(self) -> Peak | None:
        """The peak so far, or None if no process of the command has initialized CUDA."""
        files = self.records.glob("*.json")
        peaks = [Peak(**json.loads(file.read_text("utf-8"))) for file in files]
        return max(peaks, key=lambda peak: peak.reserved, default=None)

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait for `condition`, and fail if the command exits or the test's time ends first."""
        while True:
            code = self.process.poll()
            if condition():
                return
            if code is not None:
                pytest.fail(f"The command exited early with code {code}:\n{self.output[-2000:]}")
            if time.monotonic() > self.deadline:
                pytest.fail(f"The command timed out:\n{self.output[-2000:]}")
            time.sleep(0.1)

    def wait(self, code: int = 0) -> None:
        """Wait for the command to exit, and assert its exit code."""
        self.wait_until(lambda: self.process.poll() is not None)
        actual = self.process.returncode
        assert actual == code, f"The command exited with code {actual}:\n{self.output[-2000:]}"

    def kill(self) -> None:
        """Kill the command and the processes that it started, before they can save anything."""
        if self.process.poll() is None:
            for child in psutil.Process(self.process.pid).children(recursive=True):
                with suppress(psutil.Error):
                    child.kill()
            self.process.kill()
            self.process.wait()


class Shell:
    """Starts commands in one folder: on a GPU as new processes, and on the CPU as fast forks."""

    def __init__(self, device: str, folder: Path, cache: Path, timeout: float) -> None:
        self.folder = folder
        self.on_gpu = device == "cuda"
        self.python = sys.executable if self.on_gpu else program.PYTHON
        self.environment = program.ENVIRONMENT | {"XDG_CACHE_HOME": str(cache), "COLUMNS": "200"}
        self._deadline = time.monotonic() + timeout
        if self.on_gpu:
            self.prepend("PYTHONPATH", PROBE)
            self.environment |= {"OMP_NUM_THREADS": "4", "PYTHONUNBUFFERED": "1"}

    def prepend(self, variable: str, folder: Path) -> None:
        self.environment[variable] = f"{folder}{os.pathsep}{self.environment[variable]}"

    def limit_vram(self, gib: float) -> None:
        """Make later commands see a GPU of this size, and run out of memory where it would."""
        self.environment["GPU_PROBE_GIB"] = str(gib)

    def has_command(self, name: str) -> bool:
        return shutil.which(name, path=self.environment["PATH"]) is not None

    @contextmanager
    def start(self, *words: object) -> Iterator[Command]:
        """Start a command. On exit, end the command and print its output for pytest's report."""
        name, *arguments = map(str, words)
        programs = {"demo-t2v": [self.python, "-m", "demo_t2v"], "python": [self.python]}
        line = [*programs.get(name, [name]), *arguments]
        command = Command(line, self.folder, self.environment, self._deadline)
        try:
            yield command
        finally:
            if not self.on_gpu:  # the fork server's processes are not our children
                command.process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    command.process.wait(60)
            command.kill()
            seconds = time.monotonic() - command.started
            print("$", name, *arguments, f"\n{command.output}[{seconds:.0f} s, {command.peak}]\n")

    def run(self, *words: object) -> Command:
        """Run a command, and assert that it succeeds."""
        with self.start(*words) as command:
            command.wait()
        return command


def assert_clean_exit(command: Command) -> None:
    """Assert that torch has not warned about the process group, and that no cleanup has failed."""
    warnings = ("barrier()", "device_id", "destroy_process_group", "Exception ignored")
    assert not [line for line in command.output.splitlines() if any(w in line for w in warnings)]


def read_frames(folder: Path) -> NDArray[np.float32]:
    """Read the frames (N, H, W, 3), from 0 to 255, of all videos saved with `--format png`."""
    files = sorted(folder.rglob("[0-9]*.png"))
    return np.stack([np.asarray(Image.open(file), np.float32) for file in files])


def read_metrics(run: Path) -> list[dict[str, float]]:
    """Return the complete records of a training run that may still be writing."""
    file = run / "metrics.jsonl"
    lines = file.read_text("utf-8").split("\n")[:-1] if file.exists() else []
    return [json.loads(line) for line in lines]
