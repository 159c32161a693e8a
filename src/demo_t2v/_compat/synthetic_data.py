"""Functions that earlier releases used to sample from a synthetic dataset by name."""

from __future__ import annotations

import numpy as np

from demo_t2v.synthetic import DatasetName
from demo_t2v.synthetic.dataset import DistillationPair, SyntheticClip, get_dataset


def draw_clip(
    world: DatasetName,
    rng: np.random.Generator,
    resolution: int,
    frames: int = 16,
    still: bool = False,
    alone: bool = False,
) -> SyntheticClip:
    """Call `SyntheticDataset.sample_clip` on the dataset named `world`."""
    return get_dataset(world).sample_clip(rng, resolution, frames, still=still, alone=alone)


def draw_pair(
    world: DatasetName, rng: np.random.Generator, resolution: int, taught_side: int
) -> DistillationPair:
    """Call `SyntheticDataset.sample_frame_pair` on the dataset named `world`."""
    return get_dataset(world).sample_frame_pair(rng, resolution, taught_side)
