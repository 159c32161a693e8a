"""Metrics that compare CLIP or DINOv2 embeddings of the frames and the prompt."""

from __future__ import annotations

from demo_t2v.evaluation.extractors.image_encoders import ClipEmbedder, DinoEmbedder
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.videos import VideoClip


def clipsim(clip: VideoClip, network: ClipEmbedder) -> float | None:
    """Compute the mean cosine similarity between each frame and the prompt."""
    if not clip.prompt:
        return None
    return float((network.embed_frames(clip) @ network.embed_prompt(clip.prompt)).mean())


CLIPSIM = Metric("CLIPSIM", clipsim, "higher")
"""CLIPSIM: how well the frames match the prompt (GODIVA, arXiv 2104.14806)."""


def clip_consistency(clip: VideoClip, network: ClipEmbedder) -> float:
    """Compute the mean cosine similarity between the embeddings of adjacent frames."""
    frames = network.embed_frames(clip)
    return float((frames[:-1] * frames[1:]).sum(dim=1).mean())


CLIP_CONSISTENCY = Metric(
    "CLIP temporal consistency",
    clip_consistency,
    "higher",
    notes=("static videos score 1",),
    min_frames=2,
    bounds=(-1.0, 1.0),
)
"""CLIP temporal consistency: similarity of adjacent frames (EvalCrafter, arXiv 2310.11440)."""


def subject_consistency(clip: VideoClip, network: DinoEmbedder) -> float:
    """Compute the mean cosine similarity of each frame to the previous frame and the first frame.

    Negative similarities are clamped to 0, so the result is in [0, 1].
    """
    frames = network.embed_frames(clip)
    to_previous, to_first = (frames[1:] * frames[:-1]).sum(dim=1), frames[1:] @ frames[0]
    return float((to_previous.clamp(min=0) + to_first.clamp(min=0)).mean() / 2)


SUBJECT_CONSISTENCY = Metric(
    "subject consistency",
    subject_consistency,
    "higher",
    notes=("static videos score 1",),
    min_frames=2,
    bounds=(0.0, 1.0),
)
"""Subject consistency: how stable the subject's appearance is (VBench, arXiv 2311.17982).

VBench uses DINO ViT-B/16 features. We use DINOv2, so the values are not directly comparable.
"""
