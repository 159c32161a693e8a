"""Compare training variants over several seeds, saving results so that runs can resume."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Final

import numpy as np
from filelock import FileLock, Timeout

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.path_checks import make_folder
from demo_t2v.core.text_files import read_json
from demo_t2v.evaluation.statistics import estimate_mean

Metrics = Mapping[str, float]
_RESULT_FILE: Final = "figures.json"


def run_ablation(
    variants: Iterable[str], seeds: int, out: Path, run: Callable[[str, int, Path], Metrics]
) -> dict[str, list[Metrics]]:
    """Call `run(variant, seed, folder)` for each variant and seed that has no saved result.

    Every variant is run with one seed before any variant is run with the next seed, so an
    interrupted ablation still gives complete results for fewer seeds. Processes that use the same
    `out` divide the runs among themselves.

    Returns:
        The metrics of each variant, one mapping per seed.
    """
    results: dict[str, list[Metrics]] = {variant: [] for variant in variants}
    folders = {
        (variant, seed): out / "-".join([*re.findall(r"\w+", variant), str(seed)])
        for seed, variant in product(range(seeds), results)
    }
    make_folder(out)
    # The first pass skips runs that other processes hold, and the second pass waits for those runs.
    for timeout, ((variant, seed), folder) in product((0, -1), folders.items()):
        with suppress(Timeout), FileLock(out / f".{folder.name}.lock", timeout=timeout):
            if not (folder / _RESULT_FILE).exists():
                metrics = run(variant, seed, folder)
                make_folder(folder)
                with atomic_write(folder / _RESULT_FILE) as partial:
                    partial.write_text(json.dumps(metrics), encoding="utf-8")
    for (variant, _), folder in folders.items():
        results[variant].append(read_json(folder / _RESULT_FILE))
    return results


def format_ablation(
    heading: str, results: Mapping[str, Sequence[Metrics]], formats: Mapping[str, str]
) -> str:
    """Format a Markdown table of the means over seeds, with 95% confidence intervals.

    `formats` maps each metric to its format specification. Use `%` for metrics that are percentages
    between 0 and 100.
    """
    lines = [f"| {heading} | {' | '.join(formats)} |", "|---|" + "---|" * len(formats)]
    for variant, rows in results.items():
        cells = [_format_mean([row[name] for row in rows], spec) for name, spec in formats.items()]
        lines.append(f"| {variant} | {' | '.join(cells)} |")
    return "\n".join(lines)


def format_difference(values: Sequence[float], controls: Sequence[float], spec: str) -> str:
    """Format the mean difference between runs of the same seed, with its 95% t interval."""
    pairs = zip(values, controls, strict=True)
    difference = estimate_mean(np.array([value - control for value, control in pairs]))
    if difference.interval is None:
        return f"{difference.value:+{spec}}"
    low, high = difference.interval
    return f"{difference.value:+{spec}} ({low:+{spec}} to {high:+{spec}})"


def _format_mean(values: Sequence[float], spec: str) -> str:
    mean = estimate_mean(np.array(values))
    unit, spec, limit = ("%", ".0f", 100.0) if spec == "%" else ("", spec, np.inf)
    if mean.interval is None:
        return f"{mean.value:{spec}}{unit}"
    low, high = np.clip(mean.interval, 0.0, limit)
    return f"{mean.value:{spec}}{unit} ({low:{spec}} to {high:{spec}})"


def log_training(name: str, records: Iterable[Metrics]) -> None:
    """Run a training loop to completion and print its log records."""
    for record in records:
        print(f"{name}: step {record['step']}, loss {record.get('loss', np.nan):.4f}", flush=True)
