"""Progress display and final report for commands that generate videos."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, redirect_stdout
from dataclasses import asdict, dataclass, field
from typing import Any

import typer

from demo_t2v.cli.progress import ProgressBar, progress_bar
from demo_t2v.config import InferenceConfig
from demo_t2v.core.devices import get_peak_memory, resolve_device
from demo_t2v.core.errors import CommandStopped
from demo_t2v.core.messages import format_count
from demo_t2v.inference.backends.processes import ProgressCounts
from demo_t2v.inference.jobs import (
    PrecisionOverflowError,
    describe_job,
)
from demo_t2v.inference.workload import GenerationObserver, GenerationSummary, Workload
from demo_t2v.weights.memory import format_size


@contextmanager
def report_progress(
    work: Workload,
    as_json: bool,
    finish: Callable[[], Mapping[str, str]] = dict,
    quiet: bool = False,
) -> Iterator[GenerationObserver]:
    """Show progress while videos are generated inside the `with` block, then print a report.

    `finish` is called on rank 0 once all videos exist. It writes any additional files and returns a
    mapping from report keys to file paths. The command exits with code 1 if any video failed.
    """
    began = time.monotonic()
    try:
        with show_progress(work, as_json, quiet) as display:
            yield display
    finally:
        if work.coordinator.is_main:
            summary = work.summarize()
            files: Mapping[str, str] = {}
            try:
                files = {} if summary.failed else finish()
            finally:  # report the videos even if `finish` fails
                seconds = None if quiet else time.monotonic() - began
                _print_report(work.config, summary, files, as_json, seconds)
    if work.coordinator.is_main and summary.problem:
        raise CommandStopped(summary.problem)


def run_workload(work: Workload, retries_overflow: bool = False) -> None:
    """Generate the missing videos with a progress bar on stderr."""
    with show_progress(work, retries_overflow=retries_overflow) as display:
        work.run(display)


@contextmanager
def show_progress(
    work: Workload,
    as_json: bool = False,
    quiet: bool = False,
    retries_overflow: bool = False,
    label: str = "",
) -> Iterator[GenerationObserver]:
    """Show generation progress on stderr, as a progress bar or as JSON events."""
    videos, steps = len(work.missing), work.config.num_inference_steps
    title = label or format_count(videos, "video")
    total = videos * (steps + 1)  # one extra step for decoding and saving
    # Reserve stdout for the report, and send library output to stderr.
    with redirect_stdout(sys.stderr), progress_bar(title, total, quiet) as bar:
        if work.config.engine == "ray":
            bar.update(0, "waiting for the Ray workers")
        else:
            note = f"step 0 of {videos * steps}"
            bar.update(0, f"{note}, with compilation" if work.config.compile else note)
        yield _ProgressObserver(bar, as_json, videos, steps, retries_overflow, quiet)


@dataclass
class _ProgressObserver:
    """An observer that updates the progress bar, or emits events if `--json` is set."""

    bar: ProgressBar
    as_json: bool
    videos: int
    steps: int
    """Number of denoising steps per video."""
    retries_overflow: bool = False
    """Whether the command switches to float32 by itself, so that the user does not have to."""
    quiet: bool = False
    began: float = field(default_factory=time.monotonic)
    last_event: float = 0.0

    def message(self, line: str) -> None:
        if not self.quiet:
            self.bar.print_line(line)

    def progress(self, counts: ProgressCounts) -> None:
        now = time.monotonic()
        rate = 60 * counts.steps / self.steps / (now - self.began)
        note = f"step {counts.steps} of {self.videos * self.steps}"
        if self.videos > 1:
            speed = f"{rate:.1f} per minute" if rate >= 1 else f"{60 * rate:.1f} per hour"
            saved = f"{counts.made} saved, {speed}"
            note = f"{note}, {saved}" if self.videos < 10 else saved  # must fit 80 columns
        done = counts.steps + counts.made + counts.failed
        self.bar.update(done, f"{note}, {counts.failed} failed" if counts.failed else note)
        if self.as_json and now - self.last_event > 1:
            self.last_event = now
            left = (self.videos - counts.steps / self.steps) / rate * 60 if rate else None
            totals = {"made": counts.made, "failed": counts.failed, "videos": self.videos}
            rounded = None if left is None else round(max(left, 0), 1)
            _emit_event(
                "progress", totals | {"per_minute": round(rate, 2), "seconds_left": rounded}
            )

    def made(self, entry: Mapping[str, Any]) -> None:
        if self.as_json:
            _emit_event("made", entry)

    def failed(self, failure: Mapping[str, Any]) -> None:
        if self.as_json:
            _emit_event("failed", failure)
            return
        reason = failure["reason"]
        if self.retries_overflow and failure.get("overflow"):
            reason = PrecisionOverflowError.problem
        self.bar.print_line(f"{describe_job(failure)}: {reason}")


def _emit_event(name: str, fields: Mapping[str, Any]) -> None:
    # Use a single write: two threads emit events, and `print` writes the newline separately.
    sys.stderr.write(json.dumps({"event": name, **fields}) + "\n")
    sys.stderr.flush()


def _print_report(
    config: InferenceConfig,
    summary: GenerationSummary,
    files: Mapping[str, str],
    as_json: bool,
    seconds: float | None,
) -> None:
    """Print the results of a run. If `seconds` is None, the summary line is omitted."""
    if as_json:
        report = asdict(summary)
        del report["problem"]
        typer.echo(json.dumps({"model": config.model, **report, **files}))
        return
    for file in (*(video["file"] for video in summary.videos), *files.values()):
        typer.echo(file)
    if not summary.failed and seconds is not None:
        skipped = f", {summary.skipped} already existed" if summary.skipped else ""
        details = ""
        if summary.videos:
            details = f" ({config.model}, {seconds:.0f} s{_format_peak_memory(config)})"
        typer.echo(f"{len(summary.videos)} generated{skipped}{details}", err=True)


def _format_peak_memory(config: InferenceConfig) -> str:
    """Format the peak memory usage for the summary line, or return "" if it is unknown."""
    if config.engine == "ray":  # the videos were generated in other processes
        return ""
    import torch  # already imported by the run

    peak = get_peak_memory(torch.device(resolve_device(config.device, config.dtype)[0]))
    return f", peak memory {format_size(peak)}" if peak else ""
