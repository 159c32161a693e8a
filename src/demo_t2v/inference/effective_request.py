"""Identify a request by only those of its resolved settings that affect its videos.

`identify_setting` decides whether two values are the same. This module adds what only the model can
tell: which settings have no effect, and what their defaults are.
"""

from __future__ import annotations

import hashlib
from typing import Any

from demo_t2v.config.inference import select_options
from demo_t2v.diffusion.guidance import ContentMotionGuidance, make_guidance
from demo_t2v.inference.records import (
    COMPARED_SETTINGS,
    LORA_SCALING,
    SEPARATE_SCALES,
    get_effective_settings,
    identify_setting,
)
from demo_t2v.inference.request import Request


def identify_videos(request: Request) -> bytes:
    """Return a value that is equal for two requests if they give the same videos.

    Files are identified by their paths, so that copies of a model can still be compared.
    """
    guidance = make_guidance(**request.config.guidance_kwargs)
    ignored = _list_ignored_settings(request, guidance)
    resolved = _resolve_settings(request, guidance)
    keys = [key for key in COMPARED_SETTINGS if key not in ignored]
    digest = hashlib.sha256(repr((keys, resolved)).encode())
    for job in request.jobs:
        settings = get_effective_settings(request.make_record(job))
        if not job.with_substitutes_applied.motion:
            settings["motion_crossfade"] = None
        values = [identify_setting(settings, key) for key in keys]
        digest.update(repr((values, job.seed, job.image)).encode())
    return digest.digest()


def _list_ignored_settings(request: Request, guidance: ContentMotionGuidance) -> set[str]:
    """List the settings that have no effect, or that `_resolve_settings` covers."""
    config, model = request.config, request.model
    ignored = {"lora", "lora_strength", "lora_expert", LORA_SCALING, "dtype", "window_frames"}
    ignored.update(select_options(lambda option: option.guidance), model.unsupported_options)
    if model.defaults.guidance_2 and config.guidance_scale == model.defaults.guidance:
        ignored.difference_update(SEPARATE_SCALES)  # `guidance` is only that of the first expert
    if not guidance.uses_negative_prompt:
        ignored.add("negative_prompt")
    if model.is_demo and config.motion_strength == 0:
        ignored.update(("motion", "motion_prompt", "substitute_motion", "motion_crossfade"))
    if _resolve_window(request) is None:
        ignored.add("window_stride")
    return ignored


def _resolve_window(request: Request) -> int | None:
    """Return the number of frames per window, or None if the video needs no windows."""
    config, model = request.config, request.model
    window = config.window_frames or model.defaults.frames
    if config.num_frames <= window or "window_frames" in model.unsupported_options:
        return None
    return window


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
        "window_frames": _resolve_window(request),
    }
