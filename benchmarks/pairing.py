"""Measure the CPU time and peak memory of pairing videos with captions.

    python benchmarks/pairing.py                  # 10,000 and 100,000 clips in nested folders
    python benchmarks/pairing.py --rows 10000000  # a WebVid table

Pairing does not open the videos, so they are empty files. Each measurement runs in a new process.
"""

from __future__ import annotations

import argparse
import resource
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

CAPTION = "Aerial view of a sailing boat that leaves the harbor at sunset, slow motion"


def write_nested(folder: Path, clips: int) -> None:
    """Write 1,000 clips per archive folder, and a table that lists only their file names."""
    with (folder / "metadata.csv").open("w", encoding="utf-8") as table:
        table.write("clip_id,media_path,short_caption\n")
        for number in range(clips):
            file = folder / f"videos/part{number // 1000}/clip{number}.mp4"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.touch()
            table.write(f'{number},{file.name},"{CAPTION}"\n')


def write_webvid(folder: Path, rows: int) -> None:
    """Write a WebVid table of which the first 1,000 videos are downloaded."""
    with (folder / "webvid.csv").open("w", encoding="utf-8") as table:
        table.write("videoid,contentUrl,duration,page_dir,name\n")
        for number in range(10**9, 10**9 + rows):
            table.write(f'{number},https://example.org/{number}.mp4,PT11S,001_050,"{CAPTION}"\n')
    for number in range(10**9, 10**9 + min(rows, 1000)):
        (folder / f"{number}.mp4").touch()


def measure(captions: Path, videos: Path) -> None:
    """Open the dataset and print the time and memory that this took."""
    from demo_t2v.data.clips import VideoClips

    memory, start = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, time.process_time()
    rows = len(VideoClips(captions, videos))
    seconds = time.process_time() - start
    megabytes = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - memory) / 1024
    print(f"{rows:,} rows: {seconds:.1f} CPU s, peak memory +{megabytes:,.0f} MB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--clips", type=int, nargs="+", default=[10_000, 100_000])
    parser.add_argument("--rows", type=int, help="Measure a WebVid table of this length instead.")
    parser.add_argument("--open", type=Path, nargs=2, metavar=("CAPTIONS", "VIDEOS"))
    args = parser.parse_args()
    if args.open:
        measure(*args.open)
        return
    for count in [args.rows] if args.rows else args.clips:
        with TemporaryDirectory() as name:
            folder = Path(name)
            (write_webvid if args.rows else write_nested)(folder, count)
            captions = folder / "webvid.csv" if args.rows else folder
            command = [sys.executable, __file__, "--open", captions, folder]
            print(subprocess.check_output(command, text=True), end="")


if __name__ == "__main__":
    main()
