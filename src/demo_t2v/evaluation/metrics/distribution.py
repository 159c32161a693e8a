"""Metrics of a whole set of videos: FID, KID, FVD and Inception Score."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from demo_t2v.evaluation.distances import (
    FRECHET,
    GROUPS,
    KERNEL,
    MIN_KERNEL_PROMPTS,
    SPLITS,
    compute_video_frechet_distance,
    inception_score,
    kernel_distance,
)
from demo_t2v.evaluation.extractors.base import extract_clip_features
from demo_t2v.evaluation.extractors.inception import InceptionV3
from demo_t2v.evaluation.measured_video import MeasuredVideo
from demo_t2v.evaluation.metrics import FVD_NAME
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.statistics import Estimate
from demo_t2v.evaluation.videos import VideoClip

FID = Metric(
    "FID", extract_clip_features, "lower", compute_video_frechet_distance, FRECHET, needs_real=True
)
"""Frechet Inception Distance between generated and real frames (arXiv 1706.08500).

Each frame is one sample, represented by the 2,048 features of InceptionV3's final pooling layer,
or by its CLIP image embedding (arXiv 2203.06026).
"""
KID = Metric(
    "KID",
    extract_clip_features,
    "lower",
    kernel_distance,
    KERNEL,
    needs_real=True,
    min_videos=MIN_KERNEL_PROMPTS,
    min_prompts=MIN_KERNEL_PROMPTS,
)
"""Kernel Inception Distance between generated and real frames (arXiv 1801.01401).

KID uses the same features as FID, but it is unbiased for small sample sizes.
"""


def summarize_fvd(
    metric: str, videos: Sequence[MeasuredVideo], real: Sequence[MeasuredVideo]
) -> Estimate:
    """Compute the Frechet distance, adding a note if the videos differ in frame rate."""
    estimate = compute_video_frechet_distance(metric, videos, real)
    rates = {round(row.fps, 3) for row in (*videos, *real)}
    if len(rates) == 1:
        return estimate
    note = f"frame rates range from {min(rates):g} to {max(rates):g} fps"
    return replace(estimate, notes=[*estimate.notes, note])


FVD = Metric(
    FVD_NAME,
    extract_clip_features,
    "lower",
    summarize_fvd,
    FRECHET,
    needs_real=True,
    needs_one_size=True,
    min_videos=2,
)
"""Frechet Video Distance between generated and real videos (arXiv 1812.01717).

Each video is one sample. Features come from I3D or from VideoMAE, which is less biased toward
per-frame content (arXiv 2404.12391).
"""


def compute_logits(clip: VideoClip, network: InceptionV3) -> NDArray[np.float64]:
    """Compute InceptionV3's logits (F, 1008) for each frame, without the bias term."""
    return network.compute_logits(network.features(clip).astype(np.float64))


INCEPTION_SCORE = Metric(
    "Inception Score", compute_logits, "higher", inception_score, SPLITS, min_videos=GROUPS
)
"""Inception Score: how recognizable and diverse the frames are (arXiv 1606.03498).

Published Inception Scores on UCF-101 are computed with C3D instead of InceptionV3, so they are not
comparable with this metric.
"""
