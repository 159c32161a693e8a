"""Measure whether `train --clips` teaches `tiny` a new motion that transfers to other characters.

    python benchmarks/new_motion.py                              all motions, with the defaults
    python benchmarks/new_motion.py --motion backward lr=1e-3    one motion, with config overrides

Each LoRA is trained on six clips of a dog and a man, and is tested on the eight other characters
that can walk. A video shows the motion if the character faces right and its path is at least twice
as close to the new path as the old path is. The output folder gets a contact sheet per motion, with
the base model on the left.
"""

from __future__ import annotations

import argparse
import runpy
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image

from demo_t2v.data.video import write_video
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.rendering import Track
from demo_t2v.synthetic.toys.classifier import classify_toys
from demo_t2v.synthetic.toys.renderer import GRID, ActionSegment, compute_track, render_clip

EXAMPLE = runpy.run_path(str(Path(__file__).parents[1] / "examples" / "make_backward_clips.py"))
ACTIONS = {"backward": "walk", "climb": "walk", "circle": "stand"}
"""The action that each new motion replaces. `circle` was not used to tune the defaults."""
TEST_SCENES = {
    "woman": "in the park",
    "person": "in the desert",
    "cat": "in the room",
    "horse": "on the beach",
    "elephant": "in the field",
    "tiger": "in the city",
    "penguin": "in the snow",
    "dinosaur": "in the mountains",
}


def compute_tracks(character: str, motion: str) -> tuple[Track, Track]:
    """Return the track that the base model knows and the track of the new motion."""
    old = compute_track(character, [ActionSegment(ACTIONS[motion])])
    frame = np.arange(len(old))
    if motion == "backward":
        return old, old[::-1]
    if motion == "climb":
        return old, replace(old, y=old.y - 0.75 * GRID * frame)
    angle = 2 * np.pi * frame / len(old)
    radius = 5 * GRID
    x = old.x + radius * np.sin(angle)
    y = old.y + radius * (np.cos(angle) - 1)
    return old, replace(old, x=x, y=y)


def make_clips(motion: str, folder: Path) -> None:
    """Run the manual's example, or render the same characters and scenes with another motion."""
    if motion == "backward":
        EXAMPLE["main"](folder)
        return
    folder.mkdir()
    for number, caption in enumerate(EXAMPLE["CAPTIONS"]):
        _, character, *_, scene = caption.split()
        _, track = compute_tracks(character, motion)
        file = folder / f"{number}.mp4"
        write_video(render_clip(track, scene, False, 128), file, fps=8)
        text = caption.replace("walk", ACTIONS[motion])
        file.with_suffix(".txt").write_text(text, encoding="utf-8")


def measure_distance(first: Track, second: Track) -> float:
    """Return the RMS distance between two paths after centering both."""
    return float(np.sqrt(np.var(first.x - second.x) + np.var(first.y - second.y)))


def evaluate(pipe: DemoPipeline, motion: str, seed: int) -> NDArray[np.uint8]:
    """Print the result for each test character, and return a contact sheet of the videos."""
    rows = []
    passed = 0
    for number, (character, scene) in enumerate(TEST_SCENES.items()):
        article = "an" if character == "elephant" else "a"
        prompt = f"{article} {character} {ACTIONS[motion]}s {scene}"
        generator = torch.Generator().manual_seed(seed + number)
        frames = np.stack(pipe(prompt, generator=generator, output_type="pil").frames[0])
        found = classify_toys(frames)
        assert found.track is not None
        old, new = compute_tracks(character, motion)
        error = measure_distance(found.track, new) / measure_distance(old, new)
        facing = np.mean(np.sign(found.track.width) == np.sign(new.width))
        passed += bool(error < 0.5 and facing > 0.5 and found.figure == character)
        print(
            f"  {character:9} path error {error:.2f}, faces right {facing:4.0%}, "
            f"sprite match {found.share.mean():.2f}, recognized as {found.figure}"
        )
        rows.append(np.hstack(list(frames[::3])))
    print(f"  {passed} of {len(rows)} show the motion and are recognized", flush=True)
    return np.vstack(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--motion", choices=ACTIONS, action="append")
    parser.add_argument("--seed", type=int, default=100, help="First seed of the test videos.")
    parser.add_argument("--out", type=Path, default=Path("outputs/new_motion"))
    parser.add_argument("overrides", nargs="*")
    args = parser.parse_args()
    args.out.mkdir(parents=True, exist_ok=True)
    for motion in args.motion or ACTIONS:
        pipe = DemoPipeline.from_pretrained("tiny", dtype=torch.float32)
        pipe.set_progress_bar_config(disable=True)
        print(f"{motion}, without the LoRA")
        before = evaluate(pipe, motion, args.seed)
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            make_clips(motion, Path(folder, motion))
            command = [sys.executable, "-m", "demo_t2v", "train", "--clips", motion]
            start = time.perf_counter()
            subprocess.run([*command, *args.overrides], cwd=folder, check=True)
            print(f"{motion}, after {time.perf_counter() - start:.0f} s of training")
            pipe.load_lora_weights(Path(folder, "runs", motion, "final"))
        after = evaluate(pipe, motion, args.seed)
        gap = np.full((len(after), 12, 3), 255, np.uint8)
        Image.fromarray(np.hstack([before, gap, after])).save(args.out / f"{motion}.png")


if __name__ == "__main__":
    main()
