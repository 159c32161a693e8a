"""Dynamic degree: the percentage of videos with significant motion (VBench, arXiv 2311.17982).

VBench's definition uses RAFT large as the flow estimator.
"""

from __future__ import annotations

from typing import Final

from demo_t2v.evaluation.extractors.flow import TOP_FLOW_FRACTION, FlowStatisticsExtractor
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.statistics import summarize_percentage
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
    return 100.0 * bool((flow > threshold).sum() >= needed)


METRIC = Metric(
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
)
