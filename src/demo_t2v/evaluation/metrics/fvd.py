"""Frechet Video Distance between generated and real videos (arXiv 1812.01717).

Each video is one sample. Features come from I3D or from VideoMAE, which is less biased toward
per-frame content (arXiv 2404.12391).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from demo_t2v.evaluation.distances import FRECHET, compute_video_frechet_distance
from demo_t2v.evaluation.extractors.base import extract_clip_features
from demo_t2v.evaluation.measured_video import MeasuredVideo
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.statistics import Estimate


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


METRIC = Metric(
    "FVD",
    extract_clip_features,
    "lower",
    summarize_fvd,
    FRECHET,
    needs_real=True,
    needs_one_size=True,
    min_videos=2,
)
