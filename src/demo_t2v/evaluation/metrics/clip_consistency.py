"""CLIP temporal consistency: similarity of adjacent frames (EvalCrafter, arXiv 2310.11440)."""

from __future__ import annotations

from demo_t2v.evaluation.extractors.clip import ClipEmbedder
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.videos import VideoClip


def clip_consistency(clip: VideoClip, network: ClipEmbedder) -> float:
    """Compute the mean cosine similarity between the embeddings of adjacent frames."""
    frames = network.embed_frames(clip)
    return float((frames[:-1] * frames[1:]).sum(dim=1).mean())


METRIC = Metric(
    "CLIP temporal consistency",
    clip_consistency,
    "higher",
    notes=("static videos score 1",),
    min_frames=2,
    bounds=(-1.0, 1.0),
)
