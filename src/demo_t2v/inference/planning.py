"""Choose the batch size and the memory plan for a list of jobs."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.errors import ModelError
from demo_t2v.inference.jobs import Job
from demo_t2v.inference.prompt_embeds import count_embeddings
from demo_t2v.model_zoo import memory
from demo_t2v.model_zoo.model import ModelInfo


def plan_jobs(
    model: ModelInfo,
    requested: ResolvedConfig,
    jobs: Sequence[Job],
    notify: Callable[[str], object],
    keep_text: bool,
    will_reuse: bool,
) -> tuple[ResolvedConfig, memory.MemoryPlan]:
    """Return the config with a batch size and memory limit that fit, and its memory plan.

    `keep_text` rules out dropping the text encoders. `will_reuse` does so if the device can offload
    them instead.
    """
    videos = len(jobs) or 1
    config = memory.limit_batch_size(model, requested, videos, keep_text)
    config = memory.limit_memory_to_device(model, config, videos, keep_text)
    plan, summary = memory.select_plan(model, config, videos, keep_text)
    if plan.drop_text and _can_keep_text(model, config, videos):
        prefers_offload = will_reuse and memory.list_leaner_offloads(model, config, plan)
        if prefers_offload or _embeddings_exceed_encoder(model, config, jobs):
            return plan_jobs(model, requested, jobs, notify, keep_text=True, will_reuse=will_reuse)
    if config.batch_size < requested.batch_size:
        notify(
            f"Using a batch size of {config.batch_size} instead of {requested.batch_size} to save "
            "memory. Seeds and file names are unchanged."
        )
    if summary:
        notify(summary)
    return config, plan


def _can_keep_text(model: ModelInfo, config: ResolvedConfig, videos: int) -> bool:
    """Return True if a plan that keeps the text encoders fits the memory limit."""
    smallest = videos if config.compile else 1  # compilation rules out splitting and offloading
    try:
        plan, _ = memory.select_plan(model, config, smallest, keep_text=True)
    except ModelError:
        return False
    return plan.offload == "none" or not config.compile


def _embeddings_exceed_encoder(
    model: ModelInfo, config: ResolvedConfig, jobs: Sequence[Job]
) -> bool:
    """Return True if storing a text encoder's outputs takes more memory than keeping it."""
    encoder = memory.collect_component_infos(model)["content_encoder"]
    size: int = encoder.config["max_position_embeddings"] * encoder.config["hidden_size"]
    return size * count_embeddings(jobs, config, model.speed_calibration) > encoder.parameters
