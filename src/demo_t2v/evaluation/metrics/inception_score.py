"""Inception Score: how recognizable and diverse the frames are (arXiv 1606.03498).

Published Inception Scores on UCF-101 are computed with C3D instead of InceptionV3, so they are not
comparable with this metric.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from demo_t2v.evaluation.distances import GROUPS, SPLITS, inception_score
from demo_t2v.evaluation.extractors.inception import InceptionV3
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.videos import VideoClip


def compute_logits(clip: VideoClip, network: InceptionV3) -> NDArray[np.float64]:
    """Compute InceptionV3's logits (F, 1008) for each frame, without the bias term."""
    return network.compute_logits(network.features(clip).astype(np.float64))


METRIC = Metric(
    "Inception Score", compute_logits, "higher", inception_score, SPLITS, min_videos=GROUPS
)
