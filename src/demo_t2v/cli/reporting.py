"""Progress and report of the videos that a command makes."""

from __future__ import annotations

import json
import logging
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, redirect_stdout
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

import typer

from demo_t2v.cli.terminal import Bar, progress
from demo_t2v.config import InferenceConfig
from demo_t2v.core.devices import peak_memory, resolve_device
from demo_t2v.core.errors import Stopped
from demo_t2v.inference.backends.processes import Counts
from demo_t2v.inference.jobs import (
    describe,
)
from demo_t2v.inference.workload import Observer, Summary, Workload
from demo_t2v.model_zoo.memory import readable_size

_VIDEOS: Final = (".mp4", ".webm", ".gif", ".mov")
_log = logging.getLogger(__name__)


@contextmanager
def reported(
    work: Workload,
    as_json: bool,
    finish: Callable[[], Mapping[str, str]] = dict,
    quiet: bool = False,
) -> Iterator[Observer]:
    """Show the progress of the videos that the block makes, and print a report behind it.

    `finish` is called in the first process when all videos are there. It makes further files and
    returns their paths by their key in the report. Ends the command with 1 where videos failed.
    """
    began = time.monotonic()
    if work.coordinator.is_main and Path(work.config.out).suffix.lower() in _VIDEOS:
        _log.warning(
            "--out expects a folder, so the videos will be saved inside %s.", work.config.out
        )
    try:
        with displayed(work, as_json, quiet) as display:
            yield display
    finally:
        if work.coordinator.is_main:
            summary = work.summary()
            files: Mapping[str, str] = {}
            try:
                files = {} if summary.failed else finish()
            finally:  # the videos are there, whatever becomes of further files
                seconds = None if quiet else time.monotonic() - began
                _report(work.config, summary, files, as_json, seconds)
    if work.coordinator.is_main and summary.problem:
        raise Stopped(summary.problem)


def run_workload(work: Workload) -> None:
    """Make the missing videos; a bar on stderr shows the progress."""
    with displayed(work) as display:
        work.run(display)


@contextmanager
def displayed(work: Workload, as_json: bool = False, quiet: bool = False) -> Iterator[Observer]:
    """Show the progress of the videos that the block makes, by a bar or by events on stderr."""
    videos, steps = len(work.missing), work.config.num_inference_steps
    title = f"{videos} video{'s' * (videos != 1)}"
    total = videos * (steps + 1)  # the last one is to decode and write it
    # Libraries print to stdout, which is for the report.
    with redirect_stdout(sys.stderr), progress(title, total, quiet) as bar:
        bar.update(0, "loading the model" if videos else "")
        yield _Display(bar, as_json, videos, steps)


@dataclass
class _Display:
    """Shows the work on stderr: by a bar, or with `--json` by events."""

    bar: Bar
    as_json: bool
    videos: int
    steps: int
    """Of each video."""
    began: float = field(default_factory=time.monotonic)
    last_event: float = 0.0

    def message(self, line: str) -> None:
        self.bar.print_line(line)

    def progress(self, counts: Counts) -> None:
        now = time.monotonic()
        rate = 60 * counts.steps / self.steps / (now - self.began)
        note = f"{counts.made} of {self.videos}, {rate:.1f} per minute"
        done = counts.steps + counts.made + counts.failed
        self.bar.update(done, note + f", {counts.failed} failed" * bool(counts.failed))
        if self.as_json and now - self.last_event > 1:
            self.last_event = now
            left = (self.videos - counts.steps / self.steps) / rate * 60 if rate else None
            known = {"made": counts.made, "failed": counts.failed, "videos": self.videos}
            rounded = None if left is None else round(max(left, 0), 1)
            _event("progress", known | {"per_minute": round(rate, 2), "seconds_left": rounded})

    def made(self, entry: Mapping[str, Any]) -> None:
        if self.as_json:
            _event("made", entry)

    def failed(self, failure: Mapping[str, Any]) -> None:
        if self.as_json:
            _event("failed", failure)
        else:
            self.bar.print_line(f"{describe(failure)}: {failure['reason']}")


def _event(name: str, figures: Mapping[str, Any]) -> None:
    # One write: two threads report, and `print` writes the end of the line by itself.
    sys.stderr.write(json.dumps({"event": name, **figures}) + "\n")
    sys.stderr.flush()


def _report(
    config: InferenceConfig,
    summary: Summary,
    files: Mapping[str, str],
    as_json: bool,
    seconds: float | None,
) -> None:
    """Print what a run did in so many seconds; None leaves the figures out."""
    if as_json:
        report = asdict(summary)
        del report["problem"]
        typer.echo(json.dumps({"model": config.model, **report, **files}))
        return
    for file in (*(video["file"] for video in summary.videos), *files.values()):
        typer.echo(file)
    if not summary.failed and seconds is not None:
        skipped = f", {summary.skipped} already existed" if summary.skipped else ""
        how = f"{config.model}, {seconds:.0f} s{_peak_memory(config)}"
        figures = f" ({how})" if summary.videos else ""
        typer.echo(f"{len(summary.videos)} generated{skipped}{figures}", err=True)


def _peak_memory(config: InferenceConfig) -> str:
    """The peak memory of a run, for its report; empty where it is not known."""
    if config.engine == "ray":  # its actors make the videos
        return ""
    import torch  # the run has loaded it

    peak = peak_memory(torch.device(resolve_device(config.device, config.dtype)[0]))
    return f", peak memory {readable_size(peak)}" if peak else ""
