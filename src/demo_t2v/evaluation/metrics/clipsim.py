"""CLIPSIM: how well the frames match the prompt (GODIVA, arXiv 2104.14806)."""

from __future__ import annotations

from demo_t2v.evaluation.extractors.clip import ClipEmbedder
from demo_t2v.evaluation.metrics.metric import Metric
from demo_t2v.evaluation.videos import VideoClip


def clipsim(clip: VideoClip, network: ClipEmbedder) -> float | None:
    """Compute the mean cosine similarity between each frame and the prompt."""
    if not clip.prompt:
        return None
    return float((network.embed_frames(clip) @ network.embed_prompt(clip.prompt)).mean())


METRIC = Metric("CLIPSIM", clipsim, "higher")
