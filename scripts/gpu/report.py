"""Format a text report from the files in the work folder of `scripts/gpu/run.sh`.

    python scripts/gpu/report.py WORK

This script uses only the standard library and skips any missing files.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

VIDEO_STEPS = 50
"""Number of denoising steps in the official inference config."""


def read(file: Path) -> Any:
    """Load a JSON file, or return None if it is missing or incomplete."""
    try:
        return json.loads(file.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return None


def lines(work: Path) -> Iterator[str]:
    machine = read(work / "environment.json") or {}
    yield ", ".join(
        f"{k} {machine[k]}" for k in ("gpu", "cores", "python", "torch") if k in machine
    )
    for missing in machine.get("missing", ()):
        yield f"missing: {missing}"
    yield "\npart                  seconds  status"
    parts = work / "parts.tsv"
    for line in parts.read_text(encoding="utf-8").splitlines() if parts.exists() else ():
        name, seconds, status = line.split("\t")
        yield f"{name:20} {seconds:>8}  {status}"
    yield from stages(work)
    yield from full_size(work)
    yield from denoiser(work)
    yield from score(work)


def stages(work: Path) -> Iterator[str]:
    """Report the throughput and last logged step of each training stage."""
    plan = read(work / "run" / "plan.json") or {}
    if plan:
        header = "  s/step   clips/s       data wait   GiB     steps  last step    loss"
        yield f"\n{'stage':16}  {header}"
    for name, overrides in plan.items():
        steps, metrics = overrides[0].partition("=")[2], work / "run" / name / "metrics.jsonl"
        records = metrics.read_text(encoding="utf-8").splitlines() if metrics.exists() else []
        if not records:
            continue
        figures, line = json.loads(records[len(records) // 2]), json.loads(records[-1])
        yield (
            f"{name:16} {figures['seconds_per_step']:>9.4f} {figures['clips_per_second']:>9.0f} "
            f"{figures['data_wait']:>15.0%} {figures['memory']:>5.1f} {steps:>9} "
            f"{line['step']:>10} {line.get('loss', math.nan):>7.4g}"
        )


def full_size(work: Path) -> Iterator[str]:
    """Report the full-size benchmarks."""
    files = sorted(work.glob("full_size-*.json"))
    if files:
        yield (
            f"\nfull size               s/step     s/video ({VIDEO_STEPS} steps)      tensor GiB"
            "         device GiB"
        )
    for file in files:
        data = read(file) or {}
        if "jobs" in data:  # a training benchmark
            for job in data["jobs"]:
                name = file.stem.removeprefix("full_size-")
                yield f"{name:20} {job['seconds_per_step']:>9.4f} {'':23} {job['memory']:>15.1f}"
        elif data:
            step, decoding = data["median_seconds_a_step"], data["seconds_to_decode"]
            video = (VIDEO_STEPS * step + decoding) / data["arguments"]["batch"]
            yield (
                f"{file.stem.removeprefix('full_size-'):20} {step:>9.4f} {video:>23.2f} "
                f"{data['peak_gib']:>15.2f} {data.get('used_of_the_device_gib', ''):>18}"
            )


def denoiser(work: Path) -> Iterator[str]:
    """Report forward pass time relative to peak throughput, and the slowest operators."""
    data = read(work / "denoiser.json")
    if data:
        yield "\nforward pass              s   of peak FLOP/s        s/FLOP vs. diffusers"
        for name, figures in data["variants"].items():
            ratio = figures["ratio_of_seconds_per_flop"]["median"]
            yield (
                f"{name:18} {figures['seconds']['median']:>8.4f} "
                f"{figures['share_of_ceiling']:>15.0%} {ratio:>28.2f}"
            )
        shares = (f"{name} {share:.0%}" for name, share in data["shares"].items())
        yield f"time by operator: {', '.join(shares)}"


def score(work: Path) -> Iterator[str]:
    """Report the fraction of videos with the correct motion and object."""
    data = read(work / "run" / "score.json")
    for subject in data["subjects"] if data else ():
        for held_out in (False, True):
            videos = [v for v in subject["videos"] if v["held_out"] == held_out]
            correct = {
                kind: sum(v[kind] == v[f"seen_{kind}"] for v in videos)
                for kind in ("motion", "thing")
            }
            if videos:
                pairs = "held out" if held_out else "trained"
                figures = ", ".join(f"{kind} {n / len(videos):.1%}" for kind, n in correct.items())
                yield f"\n{subject['role']}, {pairs} pairs: {figures} of {len(videos)} videos"


if __name__ == "__main__":
    print("\n".join(lines(Path(sys.argv[1]))))
