"""Temporal flickering: how much adjacent frames differ (VBench, arXiv 2311.17982).

This metric rewards static videos, so read it together with the dynamic degree.
"""

from __future__ import annotations

from itertools import pairwise

import numpy as np

from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.videos import VideoClip


def temporal_flickering(clip: VideoClip) -> float:
    """Compute 100 * (255 - d) / 255, where d is the mean absolute frame-to-frame difference.

    A static video scores 100, and one that alternates between black and white scores 0.
    """
    pairs = pairwise(clip.stream)  # one pair at a time, to bound memory use
    difference = np.mean(
        [np.abs(first.astype(np.int16) - second).mean() for first, second in pairs]
    )
    return float(100 * (255 - difference) / 255)


METRIC = Metric(
    "temporal flickering",
    temporal_flickering,
    "higher",
    notes=("static videos score 100",),
    min_frames=2,
    bounds=(0.0, 100.0),
)
