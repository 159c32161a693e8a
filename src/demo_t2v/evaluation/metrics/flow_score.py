"""Flow score: the mean optical flow magnitude (EvalCrafter, arXiv 2310.11440).

EvalCrafter estimates the flow with RAFT.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import inf

from demo_t2v.evaluation.extractors.flow import FlowStatisticsExtractor
from demo_t2v.evaluation.measured_video import MeasuredVideo
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.statistics import Estimate, summarize_mean
from demo_t2v.evaluation.videos import VideoClip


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


METRIC = Metric(
    "flow score", flow_score, summary=summarize_flow_scores, min_frames=2, bounds=(0.0, inf)
)
