"""Identify a request by only those of its resolved settings that affect its videos."""

from __future__ import annotations

import hashlib
from typing import Any

from demo_t2v.config.inference import select_options
from demo_t2v.diffusion.guidance import ContentMotionGuidance, make_guidance
from demo_t2v.inference.records import LORA_SCALING, get_effective_settings
from demo_t2v.inference.request import Request


def identify_videos(request: Request) -> bytes:
    """Return a value that is equal for two requests if they give the same videos.

    Files are identified by their paths, so that copies of a model can still be compared.
    """
    guidance = make_guidance(**request.config.guidance_kwargs)
    ignored = _list_ignored_settings(request, guidance)
    resolved = _resolve_settings(request, guidance)
    digest = hashlib.sha256()
    for job in request.jobs:
        settings = get_effective_settings(request.make_record(job))
        settings |= resolved | {"seed": job.seed, "image": job.image}
        if not job.with_substitutes_applied.motion:
            settings["motion_crossfade"] = None
        kept = sorted(item for item in settings.items() if item[0] not in ignored)
        digest.update(repr(kept).encode())
    return digest.digest()


def _list_ignored_settings(request: Request, guidance: ContentMotionGuidance) -> set[str]:
    """List the settings that have no effect, or that `_resolve_settings` covers."""
    config, model = request.config, request.model
    ignored = {"lora", "lora_hash", "lora_strength", "lora_expert", LORA_SCALING}
    ignored.update(select_options(lambda option: option.guidance), model.unsupported_options)
    if not guidance.uses_negative_prompt:
        ignored.add("negative_prompt")
    if model.is_demo and config.motion_strength == 0:
        ignored.update(("motion", "motion_prompt", "substitute_motion", "motion_crossfade"))
    if config.num_frames <= (config.window_frames or model.defaults.frames):
        ignored.update(("window_frames", "window_stride"))
    return ignored


def _resolve_settings(request: Request, guidance: ContentMotionGuidance) -> dict[str, Any]:
    """Return the settings that a record leaves open, or that can be written in several ways."""
    config, model = request.config, request.model
    dtype: str = config.dtype
    if dtype == "auto" and config.engine == "local":  # Ray's actors choose their own
        _, dtype = model.resolve_device(config.device, dtype)
    components = [[*lora.states] for lora in model.loras] or [[]] * len(config.loras)
    loras = [
        (lora.source, lora.strength, names)
        for lora, names in zip(config.loras, components, strict=True)
        if lora.strength
    ]
    scales = [
        None if scale.value == neutral else scale
        for scale, neutral in ((guidance.content, 1), (guidance.motion, 1), (guidance.bypass, 0))
    ]
    return {
        "files": (config.model, config.motion_word, config.transformer_files),
        "loras": loras,
        "dtype": dtype,
        "guidance": (scales, guidance.first if scales[0] != scales[1] else None),
        "window_frames": config.window_frames or model.defaults.frames,
    }
