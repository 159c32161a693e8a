"""Kernel Inception Distance between generated and real frames (arXiv 1801.01401).

KID uses the same features as FID, but it is unbiased for small sample sizes.
"""

from __future__ import annotations

from demo_t2v.evaluation.distances import KERNEL, MIN_KERNEL_PROMPTS, kernel_distance
from demo_t2v.evaluation.extractors.base import extract_clip_features
from demo_t2v.evaluation.metrics.metric import Metric

METRIC = Metric(
    "KID",
    extract_clip_features,
    "lower",
    kernel_distance,
    KERNEL,
    needs_real=True,
    min_videos=MIN_KERNEL_PROMPTS,
    min_prompts=MIN_KERNEL_PROMPTS,
)
