"""Metrics of the amount and smoothness of motion, from frame differences and optical flow."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from math import inf
from typing import Final

import numpy as np

from demo_t2v.evaluation.extractors.flow import TOP_FLOW_FRACTION, FlowStatisticsExtractor
from demo_t2v.evaluation.measured_video import MeasuredVideo
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.statistics import Estimate, summarize_mean, summarize_percentage
from demo_t2v.evaluation.videos import StreamedClip, VideoClip

FPS: Final = 8
"""Videos with a higher frame rate are subsampled to this rate."""
THRESHOLD: Final = 6 / 256
"""Flow magnitude above which a frame pair counts as moving.

The threshold is expressed as a fraction of the frame's shorter side and assumes a frame rate of
`FPS`.
"""
MOVING_PAIRS: Final = 4 / 16
"""Minimum number of moving frame pairs for a video to count as dynamic.

The number is expressed as a fraction of the frame count.
"""


def temporal_flickering(clip: VideoClip) -> float:
    """Compute 100 * (255 - d) / 255, where d is the mean absolute frame-to-frame difference.

    A static video scores 100, and one that alternates between black and white scores 0.
    """
    pairs = pairwise(clip.stream)  # one pair at a time, to bound memory use
    difference = np.mean(
        [np.abs(first.astype(np.int16) - second).mean() for first, second in pairs]
    )
    return float(100 * (255 - difference) / 255)


FLICKER = Metric(
    "temporal flickering",
    temporal_flickering,
    "higher",
    notes=("static videos score 100",),
    min_frames=2,
    bounds=(0.0, 100.0),
)
"""Temporal flickering: how much adjacent frames differ (VBench, arXiv 2311.17982).

This metric rewards static videos, so read it together with the dynamic degree.
"""


def flow_score(clip: VideoClip, network: FlowStatisticsExtractor) -> dict[str, float]:
    """Compute the mean flow magnitude over all pixels and frame pairs.

    The `pixels` output depends on the resolution and frame rate. The normalized output, stored
    under the key `sides a second`, is the flow divided by the frame's shorter side and multiplied
    by the frame rate.
    """
    pixels = float(network.compute_statistics(clip).mean.mean())
    return {
        "pixels": pixels,
        "sides a second": pixels
        * _compute_flow_normalization_factor(clip.fps, *clip.stream.shape[1:3]),
    }


def summarize_flow_scores(
    metric: str, videos: Sequence[MeasuredVideo], _real: Sequence[MeasuredVideo]
) -> Estimate:
    """Average the flow scores, adding a note if the videos differ in resolution or frame rate."""
    estimate = summarize_mean(metric, videos)
    scales = {
        round(_compute_flow_normalization_factor(row.fps, row.height, row.width), 6)
        for row in videos
    }
    if len(scales) == 1:
        return estimate
    note = "the videos have different sizes or frame rates, so compare frame sizes per second"
    return replace(estimate, notes=[*estimate.notes, note])


def _compute_flow_normalization_factor(fps: float, height: int, width: int) -> float:
    """Return the factor that converts flow from pixels per frame to frame sizes per second.

    The frame size is the length of the frame's shorter side.
    """
    return fps / min(height, width)


FLOW_SCORE = Metric(
    "flow score", flow_score, summary=summarize_flow_scores, min_frames=2, bounds=(0.0, inf)
)
"""Flow score: the mean optical flow magnitude (EvalCrafter, arXiv 2310.11440).

EvalCrafter estimates the flow with RAFT.
"""


def dynamic_degree(clip: VideoClip, network: FlowStatisticsExtractor) -> float:
    """Return 100 if the video is dynamic and 0 otherwise.

    Every n-th frame is used, where n = max(1, round(fps / FPS)). A pair of consecutive sampled
    frames counts as moving if the mean of the top 5% of its flow magnitudes exceeds THRESHOLD. The
    video is dynamic if the fraction of moving pairs is at least MOVING_PAIRS and at least one pair
    is moving.

    For frame rates below FPS, the threshold is scaled up in proportion to the frame interval. If a
    video has at most n frames, only the first and last are used, and the threshold is scaled down
    in proportion to the time between them.
    """
    target_interval = max(1, round(clip.fps / FPS))
    interval = min(target_interval, len(clip.stream) - 1)
    # Reuse the original clip object if possible, so that its cached flow is shared with other
    # metrics.
    subsampled = (
        clip if interval == 1 else StreamedClip(clip.name, clip.stream[::interval], clip.fps)
    )
    flow = network.compute_statistics(subsampled).largest
    threshold = THRESHOLD * min(clip.stream.shape[1:3]) * max(1, FPS / clip.fps)
    threshold *= interval / target_interval
    needed = max(1, round(MOVING_PAIRS * len(subsampled.stream)))
    return 100.0 if (flow > threshold).sum() >= needed else 0.0


DYNAMIC_DEGREE = Metric(
    "dynamic degree",
    dynamic_degree,
    summary=summarize_percentage,
    depends_on={
        "largest share of the flow": TOP_FLOW_FRACTION,
        "threshold in sides": THRESHOLD,
        "frames a second": FPS,
        "moving pairs a frame": MOVING_PAIRS,
    },
    min_frames=2,
    bounds=(0.0, 100.0),
)
"""Dynamic degree: the percentage of videos with significant motion (VBench, arXiv 2311.17982).

VBench's definition uses RAFT large as the flow estimator.
"""


def warp_error(clip: VideoClip, network: FlowStatisticsExtractor) -> dict[str, float]:
    """Compute the MSE between each frame and the next frame warped back by the optical flow.

    Colors are in [0, 1], and 0 is a perfect score. The error is averaged over the pixels that are
    visible in both frames, and `visible` reports their fraction. If there are no such pixels, the
    error is averaged over the whole frame.
    """
    flow = network.compute_statistics(clip)
    return {"error": float(flow.warp_error.mean()), "visible": float(flow.visible.mean())}


WARP_ERROR = Metric(
    "warp error",
    warp_error,
    "lower",
    notes=("static videos score 0",),
    min_frames=2,
    bounds=(0.0, 1.0),
)
"""Warp error: frame differences that motion does not explain (arXiv 1808.00449)."""
