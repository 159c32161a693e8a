"""Find the steps at which a run exported its weights. A full model does not record its step.

Only the step counts are read from the run's records, and every release stores them alike.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, pairwise, takewhile
from pathlib import Path
from typing import Final

import yaml

from demo_t2v.core.run_folder import RunFolder, parse_step
from demo_t2v.core.run_history import read_stored_history

_READ_ERRORS: Final = (OSError, ValueError, LookupError, TypeError, yaml.YAMLError)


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
