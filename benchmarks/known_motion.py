"""Measure the flow estimators on frames whose motion is known exactly.

    python benchmarks/known_motion.py                    frames of the built-in examples
    python benchmarks/known_motion.py FOLDER --size 1920 1080 --videos 1

Each case is built from the middle frame of each video. A cell is the mean flow in pixels, with the
endpoint error in parentheses. Displacements and objects scale with the frame size.
"""

from __future__ import annotations

import argparse
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor

from demo_t2v.evaluation.videos import VideoSource, list_videos
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.losses.optical_flow import lucas_kanade
from demo_t2v.visualization.normalized_flow import estimate_flow

ESTIMATORS = {"Training": lucas_kanade, "Evaluation": estimate_flow}


def read_image(video: VideoSource, width: int, height: int) -> Tensor:
    """Read the middle frame as (3, H, W) in [0, 255], with a margin to pan into."""
    frames = video.read().frames
    margin = min(width, height) // 7
    image = ImageOps.fit(
        Image.fromarray(frames[len(frames) // 2]), (width + margin, height + margin)
    )
    return torch.from_numpy(np.array(image)).movedim(-1, 0).float()


def make_cases(
    image: Tensor, other: Tensor, width: int, height: int
) -> Iterator[tuple[str, Tensor, Tensor, Tensor]]:
    """Yield the name, the two frames and the true flow (2, H, W) of each case."""
    still, zero = image[:, :height, :width], torch.zeros(2, height, width)
    noisy = still + 3 * torch.randn(2, *still.shape)
    yield "Still, noise", noisy[0], noisy[1], zero
    yield "Still, 10% brighter", still, 1.1 * still, zero
    yield "Still, faded by half", still, 0.5 * still, zero
    step = min(width, height) // 28
    for shift in sorted({1, max(1, step // 2), 3 * step}):
        truth = zero.clone()
        truth[0] = -shift
        yield f"Pan by {shift} px", still, image[:, :height, shift : width + shift], truth
    source, before, after = (slice(start * step, (start + 8) * step) for start in (12, 10, 11))
    for name, background in (("scene", still), ("plain color", torch.full_like(still, 200))):
        first, second, truth = background.clone(), background.clone(), zero.clone()
        first[:, before, before] = second[:, before, after] = other[:, source, source]
        truth[0, before, before] = step
        yield f"Object on a {name}", first, second, truth


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    examples = BUILT_IN["tiny"].parent / "examples"
    parser.add_argument("folder", type=Path, nargs="?", default=examples)
    parser.add_argument("--size", type=int, nargs=2, default=(224, 224), metavar=("W", "H"))
    parser.add_argument("--videos", type=int, help="Maximum number of videos. Default: all.")
    args = parser.parse_args()
    torch.manual_seed(0)
    images = [read_image(video, *args.size) for video in list_videos(args.folder)[: args.videos]]
    rows = defaultdict(lambda: defaultdict(list))
    seconds = dict.fromkeys(ESTIMATORS, 0.0)
    for image, other in zip(images, images[1:] + images[:1], strict=True):
        for case, *frames, truth in make_cases(image, other, *args.size):
            pair = [frame[None].clamp(0, 255).round() / 127.5 - 1 for frame in frames]
            for name, estimate in ESTIMATORS.items():
                start = time.process_time()
                flow = estimate(*pair)[0]
                seconds[name] += time.process_time() - start
                true, *found = (float(torch.hypot(*f).mean()) for f in (truth, flow, flow - truth))
                rows[f"{case} | {true:.2f}"][name].append(found)
    print(f"| Case | True | {' | '.join(ESTIMATORS)} |\n|---|---|---|---|")
    for case, cells in rows.items():
        means = ("{:.2f} ({:.2f})".format(*np.mean(found, axis=0)) for found in cells.values())
        print(f"| {case} | {' | '.join(means)} |")
    print(f"| CPU seconds | | {' | '.join(f'{value:.1f}' for value in seconds.values())} |")


if __name__ == "__main__":
    main()
