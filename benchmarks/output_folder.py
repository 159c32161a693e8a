"""Measure the time and memory needed to look up videos in a large output folder.

    python benchmarks/output_folder.py --videos 1000 10000 100000

The "one new video" case detects that a video is missing, writes it and records it in the manifest.
The "all" case verifies that every video exists, which reads each file. Each case runs in a separate
process.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

from demo_t2v.config import InferenceConfig
from demo_t2v.core.operating_system import get_peak_rss
from demo_t2v.inference.jobs import Job, make_jobs
from demo_t2v.inference.outputs import OutputFolder
from demo_t2v.inference.planning import plan_videos
from demo_t2v.inference.records import VideoRecord
from demo_t2v.inference.request import Request, resolve_request

CONFIG = InferenceConfig(model="sprites", height=32, width=32, num_frames=2)
FRAMES = np.zeros((2, 32, 32, 3), np.uint8)
NEW = Job("new", "a new frog", 0, 5)


def add_video(path: Path, request: Request) -> VideoRecord:
    """Plan and write the video of `NEW`, and return its record."""
    folder = OutputFolder(path)
    name = plan_videos(request, folder).videos[NEW].file
    folder.prepare(request.shared["settings"])
    record = folder.write({**request.make_record(NEW), "file": name}, FRAMES)
    folder.append_record(record)
    return record


def fill(path: Path, jobs: list[Job]) -> None:
    """Write the manifest and one copy of the same video for each job."""
    entry = add_video(path, resolve_request(CONFIG, [NEW]))
    content = (path / entry["file"]).read_bytes()
    (path / entry["file"]).unlink()
    with (path / "manifest.jsonl").open("w", encoding="utf-8") as manifest:
        for job in jobs:
            name = f"{job.id}.mp4"
            (path / name).write_bytes(content)
            manifest.write(json.dumps({**entry, **job.manifest_fields, "file": name}) + "\n")


def measure(path: Path, jobs: list[Job]) -> tuple[float, float]:
    """Return the seconds and extra MB needed to verify `jobs`, or to add a video if it is empty."""
    with tempfile.TemporaryDirectory() as other:  # load FFmpeg before timing
        add_video(Path(other), resolve_request(CONFIG, [NEW]))
    request = resolve_request(CONFIG, jobs or [NEW])
    memory, start = get_peak_rss(), time.perf_counter()
    if jobs:
        assert not plan_videos(request, OutputFolder(path)).missing
    else:
        add_video(path, request)
    seconds = time.perf_counter() - start
    return seconds, (get_peak_rss() - memory) / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--videos", type=int, nargs="+", default=[1000, 10_000, 100_000])
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)  # set for the child process
    parser.add_argument("--all", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    for count in args.videos:
        rows = [(str(n), f"frog number {n} jumps over a stone") for n in range(count)]
        jobs = make_jobs(rows, 1, 0)
        if args.folder:
            seconds, memory = measure(args.folder, jobs if args.all else [])
            print(f"{seconds:.2f} s, {memory:.0f} MB")
            continue
        with tempfile.TemporaryDirectory() as folder:
            fill(Path(folder), jobs)
            command = [sys.executable, __file__, "--videos", str(count), "--folder", folder]
            for name, options in (("all", ["--all"]), ("one new video", [])):
                print(f"{count} videos, {name}: ", end="", flush=True)
                subprocess.run([*command, *options], check=True)


if __name__ == "__main__":
    main()
