"""Warp error: frame differences that motion does not explain (arXiv 1808.00449)."""

from __future__ import annotations

from demo_t2v.evaluation.extractors.flow import FlowStatisticsExtractor
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.videos import VideoClip


def warp_error(clip: VideoClip, network: FlowStatisticsExtractor) -> dict[str, float]:
    """Compute the MSE between each frame and the next frame warped back by the optical flow.

    Colors are in [0, 1], and 0 is a perfect score. The error is averaged over the pixels that are
    visible in both frames, and `visible` reports their fraction. If there are no such pixels, the
    error is averaged over the whole frame.
    """
    flow = network.compute_statistics(clip)
    return {"error": float(flow.warp_error.mean()), "visible": float(flow.visible.mean())}


METRIC = Metric(
    "warp error",
    warp_error,
    "lower",
    notes=("static videos score 0",),
    min_frames=2,
    bounds=(0.0, 1.0),
)
