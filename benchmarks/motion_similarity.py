"""Validate the metric motion similarity, and measure what it costs.

    python benchmarks/motion_similarity.py                        the motions of `sprites`
    python benchmarks/motion_similarity.py --weizmann FOLDER      real footage, with controls
    python benchmarks/motion_similarity.py --comparison FOLDER    `compare` on the backward run
    python benchmarks/motion_similarity.py --scaling              time and memory (not on Windows)

The first two label each clip by its nearest neighbor among the clips of other subjects.
"""

from __future__ import annotations

import argparse
import csv
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from fractions import Fraction
from itertools import product
from pathlib import Path

import numpy as np
from new_motion import compute_tracks, measure_distance
from numpy.typing import NDArray
from PIL import Image

from demo_t2v.data.clips.whole_clips import Frames
from demo_t2v.data.video import ClipSamplingConfig, read_video, write_video
from demo_t2v.evaluation.metrics import AMONG_REFERENCES, MOTION_SIMILARITY
from demo_t2v.evaluation.metrics.motion_similarity import (
    MotionDescriptor,
    compare_motion,
    describe_motion,
)
from demo_t2v.evaluation.results import read_results
from demo_t2v.synthetic.sprites import renderer
from demo_t2v.synthetic.toys.classifier import classify_toys

WEIZMANN_FPS = 25 / 3
"""The rate at which 16 frames are sampled from the clips, which have 25 fps."""
CLIPS_PER_PERSON = 8
MOTIONS = [motion for motion in renderer.MOTIONS if motion != "still"]
LAUNCHER = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL)
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(usage.ru_utime + usage.ru_stime, usage.ru_maxrss)
"""
"""Measures a command from a small process, because a child inherits its parent's peak memory."""


def compare_all(
    queries: Sequence[MotionDescriptor], neighbors: Sequence[MotionDescriptor]
) -> NDArray[np.float64]:
    """Return the similarities (queries, neighbors)."""
    return np.array([[compare_motion(one, other) for other in neighbors] for one in queries])


def find_hits(
    scores: NDArray[np.float64], is_same: NDArray[np.bool_], is_allowed: NDArray[np.bool_]
) -> NDArray[np.float64]:
    """Return whether each query's nearest allowed neighbor has its label. Ties count in part."""
    scores = np.where(is_allowed, scores, -np.inf)
    is_nearest = scores == scores.max(axis=1, keepdims=True)
    return (is_nearest & is_same).sum(axis=1) / is_nearest.sum(axis=1)


def print_accuracy(
    scores: NDArray[np.float64], is_same: NDArray[np.bool_], is_allowed: NDArray[np.bool_]
) -> None:
    """Print the nearest-neighbor accuracy and the mean similarities."""
    print(
        f"{len(scores)} clips: accuracy {find_hits(scores, is_same, is_allowed).mean():.0%}, "
        f"chance {is_same[is_allowed].mean():.0%}, "
        f"same motion {scores[is_same & is_allowed].mean():.2f}, "
        f"other motion {scores[~is_same & is_allowed].mean():.2f}"
    )


def render_sprite_clip(motion: str, thing: str, rng: np.random.Generator) -> Frames:
    """Render 16 frames of 128x128 with a random speed and background."""
    path = renderer.sample_trajectory(motion, str(rng.choice(renderer.SPEEDS)), rng)
    return renderer.render_clip(thing, str(rng.choice([*renderer.BACKGROUNDS])), path, 128)


def check_sprites(num_objects: int) -> None:
    """Classify rendered clips of every motion, on which the metric was not chosen."""
    rng = np.random.default_rng(0)
    cases = [*product(MOTIONS, rng.permutation(renderer.OBJECTS)[:num_objects].tolist())]
    motions, seconds = [], 0.0
    for motion, thing in cases:
        frames = render_sprite_clip(motion, thing, rng)
        start = time.process_time()
        motions.append(describe_motion(frames, 8))
        seconds += time.process_time() - start
    labels, things = map(np.array, zip(*cases, strict=True))
    is_same, is_allowed = labels[:, None] == labels, things[:, None] != things
    scores = compare_all(motions, motions)
    print_accuracy(scores, is_same, is_allowed)
    hits = find_hits(scores, is_same, is_allowed)
    for motion in MOTIONS:
        own = labels == motion
        among = scores[own][(is_same & is_allowed)[own]].mean()
        print(f"  {motion:24} accuracy {hits[own].mean():4.0%}, same motion {among:.2f}")
    print(f"{seconds / len(cases):.3f} CPU seconds per video")


def describe_footage(video: Frames, fps: float = 25) -> MotionDescriptor:
    """Describe the first 1.8 seconds of a video."""
    indices, rate = ClipSamplingConfig(16, WEIZMANN_FPS).select_frames(
        len(video), Fraction(fps), None
    )
    return describe_motion(video[indices], rate)


def resize_video(video: Frames, size: int) -> Frames:
    """Resize square frames."""
    return np.stack([np.asarray(Image.fromarray(frame).resize((size, size))) for frame in video])


def add_pan(video: Frames) -> Frames:
    """Move the camera by one pixel per sampled frame."""
    wide = np.pad(video[:46], ((0, 0), (0, 0), (8, 8), (0, 0)), "edge")
    return np.stack([frame[:, n // 3 : n // 3 + video.shape[2]] for n, frame in enumerate(wide)])


def check_weizmann(folder: Path) -> None:
    """Classify the clips by action and side. The controls alter the unmirrored queries only."""
    rows = sorted(
        (row["file_name"], table.parent, row["motion"])
        for table in folder.rglob("metadata.csv")
        for row in csv.DictReader(table.read_text("utf-8").splitlines())
    )
    videos = [read_video(parent / name)[0] for name, parent, _ in rows]
    labels = np.array([motion for *_, motion in rows])
    people = np.arange(len(rows)) // CLIPS_PER_PERSON
    is_same, is_allowed = labels[:, None] == labels, people[:, None] != people
    motions = [describe_footage(video) for video in videos]
    print_accuracy(compare_all(motions, motions), is_same, is_allowed)

    rng = np.random.default_rng(0)
    controls: dict[str, tuple[Callable[[Frames], Frames], float]] = {
        "Unchanged": (lambda video: video, 25),
        "Static": (lambda video: video[[0] * len(video)], 25),
        "Noise": (lambda video: rng.integers(0, 256, video.shape, np.uint8), 25),
        "Shuffled": (lambda video: rng.permutation(video[:46]), 25),
        "Reversed": (lambda video: video[45::-1], 25),
        "32x32": (lambda video: resize_video(video, 32), 25),
        "160x160": (lambda video: resize_video(video, 160), 25),
        "12.5 fps": (lambda video: video[::2], 12.5),
        "Camera pan": (add_pan, 25),
    }
    print("| Query | Similarity to the same motion | Accuracy |\n|---|--:|--:|")
    for name, (alter, fps) in controls.items():
        queries = [describe_footage(alter(video), fps) for video in videos[::2]]
        scores = compare_all(queries, motions)
        hits = find_hits(scores, is_same[::2], is_allowed[::2])
        print(f"| {name} | {scores[(is_same & is_allowed)[::2]].mean():.2f} | {hits.mean():.0%} |")

    # The whole actions go back and forth, but the first second of a bend has one direction.
    bends = np.flatnonzero(np.char.startswith(labels, "bends"))
    down = [describe_footage(videos[index][:24]) for index in bends]
    up = [describe_footage(videos[index][23::-1]) for index in bends]
    others = (is_same & is_allowed)[np.ix_(bends, bends)]
    forward, backward = (compare_all(queries, down)[others].mean() for queries in (down, up))
    print(f"Start of a bend: {forward:.2f}, and {backward:.2f} if reversed")


def check_comparison(folder: Path) -> None:
    """Print each column's metric next to the results of template matching, which uses no flow."""
    print("| Column | Motion similarity | Among references | Path error | Sprite match |")
    for results in map(read_results, sorted(folder.glob("*.json"))):
        truth = defaultdict(list)
        for row in results.videos:
            found = classify_toys(read_video(Path(results.folder, row["name"]))[0])
            assert found.track is not None
            old, new = compute_tracks(row["prompt"].split()[1], "backward")
            truth["error"].append(measure_distance(found.track, new) / measure_distance(old, new))
            truth["match"].append(found.share.mean())
        estimate = results.estimates[MOTION_SIMILARITY]
        values = estimate.value, estimate.extra[AMONG_REFERENCES], *map(np.mean, truth.values())
        print(f"| {results.subject} | {' | '.join(f'{value:.3f}' for value in values)} |")


def write_clips(folder: Path, count: int, rng: np.random.Generator) -> None:
    """Write sprite clips, each with its own caption."""
    folder.mkdir()
    for number in range(count):
        frames = render_sprite_clip("bounces", str(rng.choice(renderer.OBJECTS)), rng)
        write_video(frames, folder / f"{number}.mp4", 8)
        (folder / f"{number}.txt").write_text(f"prompt {number}", encoding="utf-8")


def measure_scaling() -> None:
    """Time `evaluate videos`, which scores a folder and writes the report as `compare` does."""
    rng = np.random.default_rng(0)
    with tempfile.TemporaryDirectory() as name:
        for count in (6, 30, 300, 600):
            write_clips(Path(name, str(count)), count, rng)
        print("| Prompts | References | CPU time | Peak RAM |\n|--:|--:|--:|--:|")
        for prompts, references in product((30, 300), (0, 6, 600)):
            command = [sys.executable, "-m", "demo_t2v", "evaluate", "videos", str(prompts)]
            command += ["--out", f"out-{prompts}-{references}"]
            command += ["--real", str(references)] if references else []
            output = subprocess.check_output([sys.executable, "-c", LAUNCHER, *command], cwd=name)
            seconds, peak = map(float, output.split())
            peak *= (1 if sys.platform == "darwin" else 1024) / 1e9
            print(f"| {prompts} | {references} | {seconds:.1f} s | {peak:.2f} GB |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    checks = parser.add_mutually_exclusive_group()
    checks.add_argument("--objects", type=int, default=10, help="Objects per motion of `sprites`.")
    checks.add_argument("--weizmann", type=Path, metavar="FOLDER")
    checks.add_argument("--comparison", type=Path, metavar="FOLDER")
    checks.add_argument("--scaling", action="store_true")
    args = parser.parse_args()
    if args.weizmann:
        check_weizmann(args.weizmann)
    elif args.comparison:
        check_comparison(args.comparison)
    elif args.scaling:
        measure_scaling()
    else:
        check_sprites(args.objects)


if __name__ == "__main__":
    main()
