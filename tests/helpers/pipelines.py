"""Utilities for loading, modifying and running test pipelines."""

from pathlib import Path
from typing import Any

import torch
from diffusers import DDIMScheduler
from torch import Tensor

from demo_t2v.pipeline import DemoPipeline


def seeded(*seeds: int) -> list[torch.Generator]:
    return [torch.Generator().manual_seed(seed) for seed in seeds]


def latents_of(pipeline: DemoPipeline, prompt: Any = "a car falls", **options: Any) -> Tensor:
    """Generate latents (B, C, F, h, w), using a separate seed for each sample."""
    count = 1 if isinstance(prompt, str) else len(prompt)
    start = {"generator": seeded(*range(count)), "output_type": "latent"}
    return pipeline(prompt, **{**start, **options}).frames


def differ(first: Tensor, second: Tensor) -> bool:
    """Return True if two results differ by more than rounding error."""
    return not torch.allclose(first, second, atol=1e-3)


def load_saved(folder: Path, **options: Any) -> DemoPipeline:
    """Load a saved pipeline with its progress bar disabled."""
    pipeline = DemoPipeline.from_pretrained(folder, **options)
    pipeline.set_progress_bar_config(disable=True)
    return pipeline


def changed(pipeline: DemoPipeline, **changes: Any) -> DemoPipeline:
    """Build a pipeline with the same components and defaults, except for `changes`."""
    other = DemoPipeline(**{**pipeline.components, **pipeline.call_defaults, **changes})
    other.set_progress_bar_config(disable=True)
    return other


def in_one_step(pipeline: DemoPipeline) -> DemoPipeline:
    """Build a pipeline that denoises from pure noise in a single step by default."""
    scheduler = DDIMScheduler.from_config(pipeline.scheduler.config, timestep_spacing="trailing")
    return changed(pipeline, scheduler=scheduler, num_inference_steps=1)
