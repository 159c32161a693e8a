"""Check the intervals and the extrapolation of FVD on synthetic features with a known distance.

    python benchmarks/intervals.py
    python benchmarks/intervals.py --designs ucf-101 --dimensions 400 --distances 0

A video's features are its prompt's content plus noise of the same variance. Generated videos are
also shifted, so the true distance is the squared shift. Every trial samples all videos again, and
also the prompts unless they are fixed classes. The value is biased, so coverage refers to the mean
value across trials. An exact interval has a half-width of about 2.2 standard deviations (SD).
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from demo_t2v.evaluation.distances import compute_video_frechet_distance
from demo_t2v.evaluation.measured_video import BenchmarkDesign, MeasuredVideo, MetricOutput
from demo_t2v.evaluation.statistics import Estimate

EXTRAPOLATED = "extrapolated to infinite N"


@dataclass(frozen=True)
class Layout:
    """The numbers of prompts and videos in a simulated benchmark."""

    prompts: int
    real: int
    repeats: int = 1
    fixed_classes: bool = False
    duplicates: int = 0
    shuffled: bool = False
    """True if the real videos are not in the order of their captions."""


LAYOUTS = {
    "ucf-101": Layout(101, 13_320, repeats=100, fixed_classes=True),
    "ucf-101-5-repeats": Layout(101, 13_320, repeats=5, fixed_classes=True),
    "msr-vtt": Layout(2990, 2990, duplicates=30),
    "webvid-10m": Layout(5000, 4900, duplicates=50, shuffled=True),
}


class FeatureView:
    """A stand-in for `StoredFeatures` that reads a row (1, D) of an array in memory."""

    def __init__(self, row: NDArray[np.float64]) -> None:
        self.shape = row.shape
        self.read = row.view


def simulate(layout: Layout, dimensions: int, distance: float, trials: int) -> list[Estimate]:
    """Compute the Frechet distance once per trial."""
    rng = np.random.default_rng(0)
    scale = np.sqrt(300 / np.arange(1, dimensions + 1))
    prompts = np.arange(layout.prompts)
    copies, originals = rng.choice(prompts, (2, layout.duplicates), replace=False)
    prompts[copies] = originals
    real = prompts[np.arange(layout.real) * layout.prompts // layout.real]
    if layout.shuffled:
        rng.shuffle(real)
    owners = np.concatenate([real, prompts.repeat(layout.repeats)])
    captions = {} if layout.fixed_classes else {str(n): str(p) for n, p in enumerate(real)}
    design = BenchmarkDesign(layout.fixed_classes, captions)
    features = np.empty((len(owners), 1, dimensions))
    videos = [
        MeasuredVideo(
            name=str(index),
            prompt="" if index < layout.real else str(owner),
            findings={"FVD": MetricOutput(FeatureView(features[index]))},
            design=design,
        )
        for index, owner in enumerate(owners)
    ]
    video_sets = videos[layout.real :], videos[: layout.real]
    estimates = []
    for trial in range(trials):
        if trial == 0 or not layout.fixed_classes:
            content = rng.normal(size=(layout.prompts, 1, dimensions))
        features[:] = (content[owners] + rng.normal(size=features.shape)) * scale
        features[layout.real :] += np.sqrt(distance / dimensions)
        estimates.append(compute_video_frechet_distance("FVD", *video_sets))
    return estimates


def summarize(estimates: list[Estimate], distance: float) -> dict[str, float]:
    """Compare the estimates with the true distance. The error is NaN without an extrapolation."""
    values = np.array([estimate.value for estimate in estimates])
    low, high = np.array([estimate.interval for estimate in estimates]).T
    errors = np.array([each.extra.get(EXTRAPOLATED, np.nan) for each in estimates]) - distance
    return {
        "bias": values.mean() - distance,
        "extrapolation error": errors.mean(),
        "SD": values.std(ddof=1),
        "half-width / SD": (high - values).mean() / values.std(ddof=1),
        "coverage": np.mean((low <= values.mean()) & (values.mean() <= high)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--designs", nargs="+", choices=LAYOUTS, default=[*LAYOUTS])
    parser.add_argument("--dimensions", type=int, default=64)
    parser.add_argument("--trials", type=int, default=200)
    parser.add_argument("--distances", type=float, nargs="+", default=[0, 100])
    args = parser.parse_args()
    for name in args.designs:
        for distance in args.distances:
            estimates = simulate(LAYOUTS[name], args.dimensions, distance, args.trials)
            cells = [f"{key} {value:.3f}" for key, value in summarize(estimates, distance).items()]
            print(f"{name}, true distance {distance:g}: {', '.join(cells)}", flush=True)


if __name__ == "__main__":
    main()
