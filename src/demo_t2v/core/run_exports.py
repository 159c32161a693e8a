"""Record the step of an exported model, and find the steps at which a run exported its weights.

The record lies outside the model's components, so it does not affect the model's fingerprint.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, pairwise, takewhile
from pathlib import Path
from typing import Final

import yaml

from demo_t2v.core.errors import NewerFormatError
from demo_t2v.core.run_folder import EXPORT_RECORD, RunFolder, parse_step
from demo_t2v.core.run_history import read_stored_history

EXPORT_FORMAT: Final = 1
_READ_ERRORS: Final = (OSError, ValueError, LookupError, TypeError, yaml.YAMLError)


def write_export_step(model: Path, step: int) -> None:
    """Record in a model folder the number of steps that trained its weights."""
    record = {"version": EXPORT_FORMAT, "step": step}
    (model / EXPORT_RECORD).write_text(json.dumps(record), encoding="utf-8")


def read_export_step(model: Path) -> int | None:
    """Return the step that a model folder records, or None if its record is missing or corrupt.

    Raises NewerFormatError if a newer release wrote the record.
    """
    try:
        record = json.loads((model / EXPORT_RECORD).read_bytes())
        if (version := record["version"]) <= EXPORT_FORMAT:
            return int(record["step"])
    except _READ_ERRORS:
        return None
    raise NewerFormatError(model / EXPORT_RECORD, version, EXPORT_FORMAT)


def list_export_steps(run: RunFolder) -> list[int]:
    """List the steps at which a run finished, in order, or [] if it has no readable history."""
    try:
        history = [(e.step, int(e.values["num_steps"])) for e in read_stored_history(run)]
        last_start, last = history[-1]
    except _READ_ERRORS:
        return []
    steps = [start for (_, planned), (start, _) in pairwise(history) if start >= planned]
    saved = max(map(parse_step, run.list_step_folders()), default=0)
    # Lowering `num_steps` finishes a stopped run without adding to its history.
    with suppress(*_READ_ERRORS):
        last = min(last, max(_read_num_steps(run), saved))
    is_reached = last <= saved or any(last <= step for step in _iter_logged_steps(run))
    return [*steps, last] if last_start < last and is_reached else steps


def _read_num_steps(run: RunFolder) -> int:
    """Read `num_steps` from the latest config record. One that follows an edit is numbered."""
    numbered = (run.effective_config.with_suffix(f".{number}.yaml") for number in count(2))
    *_, latest = run.effective_config, *takewhile(Path.exists, numbered)
    return int(yaml.safe_load(latest.read_bytes())["num_steps"])


def _iter_logged_steps(run: RunFolder) -> Iterator[int]:
    """Yield the steps of the intact log records, latest first."""
    with suppress(OSError):
        for line in reversed(run.metrics.read_bytes().splitlines()):
            with suppress(*_READ_ERRORS):
                yield int(json.loads(line)["step"])
