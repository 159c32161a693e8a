"""Subject consistency: how stable the subject's appearance is (VBench, arXiv 2311.17982).

VBench uses DINO ViT-B/16 features. We use DINOv2, so the values are not directly comparable.
"""

from __future__ import annotations

from demo_t2v.evaluation.extractors.dino import DinoEmbedder
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.videos import VideoClip


def subject_consistency(clip: VideoClip, network: DinoEmbedder) -> float:
    """Compute the mean cosine similarity of each frame to the previous frame and the first frame.

    Negative similarities are clamped to 0, so the result is in [0, 1].
    """
    frames = network.embed_frames(clip)
    to_previous, to_first = (frames[1:] * frames[:-1]).sum(dim=1), frames[1:] @ frames[0]
    return float((to_previous.clamp(min=0) + to_first.clamp(min=0)).mean() / 2)


METRIC = Metric(
    "subject consistency",
    subject_consistency,
    "higher",
    notes=("static videos score 1",),
    min_frames=2,
    bounds=(0.0, 1.0),
)
