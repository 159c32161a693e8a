"""Measure the videos and rows per second of `train --dry-run`, without its imports.

    python benchmarks/dry_run.py                          # 1,000 videos of 10 s with one row each
    python benchmarks/dry_run.py --videos 10 --seconds 3600 --rows 100000  # hours of footage

The videos are copies of one file of 640x360 pixels at 25 fps. Of every 50, one is corrupt and one
is missing.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import time
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

import av
import numpy as np

from demo_t2v.cli.train import train
from demo_t2v.core.operating_system import get_peak_rss
from demo_t2v.data.video import write_video

FPS = 25


def write_footage(file: Path, seconds: int) -> None:
    """Encode one second of a moving pattern, and repeat its packets."""
    pattern = np.random.default_rng(0).integers(256, size=(9, 16, 3), dtype=np.uint8)
    image = pattern.repeat(40, 0).repeat(40, 1)
    second = file.with_name("second.mp4")
    write_video(np.stack([np.roll(image, 4 * n, 1) for n in range(FPS)]), second, FPS)
    with av.open(str(file), "w") as out:
        stream = None
        for repeat in range(seconds):
            with av.open(str(second)) as source:
                stream = stream or out.add_stream_from_template(source.streams.video[0])
                for packet in source.demux(video=0):
                    if packet.pts is not None and packet.dts is not None:
                        shift = int(repeat / packet.time_base)
                        packet.pts, packet.dts = packet.pts + shift, packet.dts + shift
                        packet.stream = stream
                        out.mux(packet)


def write_dataset(videos: int, seconds: int, rows: int) -> None:
    """Write the folder `clips`, whose rows have ranges of 4 s."""
    write_footage(Path("source.mp4"), seconds)
    Path("clips").mkdir()
    for number in range(videos):
        if number % 50 == 5:
            Path(f"clips/{number}.mp4").write_bytes(b"an interrupted download")
        elif number % 50 != 6:
            shutil.copy("source.mp4", f"clips/{number}.mp4")
    starts = np.random.default_rng(0).uniform(0, seconds - 4, rows)
    lines = (
        f"{n % videos}.mp4,{s:.2f},{s + 4:.2f},a pattern moves\n" for n, s in enumerate(starts)
    )
    table = "file_name,start,end,caption\n" + "".join(lines)
    Path("clips/metadata.csv").write_text(table, encoding="utf-8")


def main() -> None:
    """Write a dataset, and time its dry run."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--videos", type=int, default=1000)
    parser.add_argument("--seconds", type=int, default=10, help="length of each video")
    parser.add_argument("--rows", type=int, help="default: one per video")
    options = parser.parse_args()
    rows = options.rows or options.videos
    import_module("demo_t2v.cli.dry_run")
    with TemporaryDirectory() as folder, contextlib.chdir(folder):
        write_dataset(options.videos, options.seconds, rows)
        memory, start = get_peak_rss(), time.process_time()
        train(["validation_clips=2"], clips=Path("clips"), dry_run=True)
        seconds, added = time.process_time() - start, (get_peak_rss() - memory) / 2**20
    speed = f"{options.videos / seconds:,.1f} videos and {rows / seconds:,.0f} rows per CPU second"
    print(f"{speed} ({seconds:.1f} s in total), adding {added:,.0f} MiB to the peak RAM")


if __name__ == "__main__":
    main()
