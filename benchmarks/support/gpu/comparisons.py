"""Compare our defaults with plain PyTorch, in accuracy and on work that they are not tuned for."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from demo_t2v.loaders.lora.demo import add_lora
from demo_t2v.pipeline import DemoPipeline
from support.gpu.calls import time_call, warm_up
from support.gpu.clock import reset_peak_vram
from support.gpu.counters import check_kernels, start_counting
from support.gpu.generation import get_call_options, wrap_ours
from support.gpu.models import build_pipeline, get_dtype
from support.gpu.session import Session
from support.gpu.settings import PROMPT, ROUNDS


def _predict_first_step(pipeline: DemoPipeline, **options: Any) -> Tensor:
    """Return the clean latents that the first guided step of a call predicts."""
    predictions = []

    def keep(_pipeline: Any, _step: int, _timestep: Any, tensors: dict[str, Tensor]) -> Any:
        predictions.append(tensors["clean"].clone())
        return tensors

    pipeline(
        num_inference_steps=2,
        generator=torch.Generator().manual_seed(0),
        output_type="latent",
        callback_on_step_end=keep,
        callback_on_step_end_tensor_inputs=["clean"],
        **options,
    )
    return predictions[0]


def measure_error(session: Session) -> None:
    """Report a step's relative error against float32, on the same weights and text embeddings."""
    pipeline = build_pipeline(session.settings, motion=True)
    positive, negative = pipeline.encode_prompt(PROMPT, negative_prompt="")
    options = get_call_options(session.settings)
    results = {}
    modes = {"fused": pipeline.enable_fused_kernels, "unfused": pipeline.disable_fused_kernels}
    for name, select in modes.items():
        select()
        results[name] = _predict_first_step(
            pipeline, prompt_embeds=positive, negative_prompt_embeds=negative, **options
        )
    nn.Module.float(pipeline.unet)
    torch.backends.cudnn.allow_tf32 = False
    expected = _predict_first_step(
        pipeline,
        prompt_embeds=positive.map(_to_float32),
        negative_prompt_embeds=negative.map(_to_float32),
        **options,
    )
    errors = {
        name: float((result - expected).norm() / expected.norm())
        for name, result in results.items()
    }
    session.report("error", "A guided step", target=1.5, **errors)
    check_kernels(session.settings)


def _to_float32(tensor: Tensor) -> Tensor:
    return tensor.float() if tensor.is_floating_point() else tensor


def _time_with_and_without(
    session: Session, name: str, pipeline: DemoPipeline, steps: int, **options: Any
) -> None:
    """Alternate whole short calls, in which a graph's capture weighs more than in a full call."""
    modes = {mode: wrap_ours(pipeline, mode, **options) for mode in ("graphs", "plain")}
    warm_up(modes["graphs"], 1, steps)
    warm_up(modes["plain"], 1)
    with session.turn():
        for _ in range(ROUNDS):
            for mode, generate in modes.items():
                times = time_call(generate, session.settings, 1, steps)
                times |= {"call": sum(times["intervals"]), "is_projected": False}
                session.report("untuned", f"{name}, {steps} steps", mode=mode, **times)
        reset_peak_vram()


def time_untuned(session: Session) -> None:
    settings = session.settings
    start_counting()
    steps = settings.workload.short_steps
    options = get_call_options(settings)
    pipeline = build_pipeline(settings, motion=True)

    width, height, frames = (48, 32, 3) if settings.is_small else (576, 320, 24)
    wide = {"width": width, "height": height, "num_frames": frames, "window_frames": frames}
    name = f"{width}x{height}, {frames} frames"
    _time_with_and_without(session, name, pipeline, settings.workload.large_steps, **options | wide)

    timeline = {0: "it walks", settings.workload.frames // 2: "it jumps"}
    _time_with_and_without(session, "Timeline", pipeline, steps, motion_prompt=timeline, **options)

    tiny = DemoPipeline.from_pretrained("tiny", dtype=get_dtype(settings)).to(settings.device)
    tiny.set_progress_bar_config(disable=True)
    if settings.is_small:
        _time_with_and_without(session, "`tiny`", tiny, steps, **options)
    else:
        _time_with_and_without(session, "`tiny`", tiny, tiny.config.num_inference_steps)

    session.require("peft")
    add_lora(pipeline.unet, pipeline.motion_encoder, "network")
    pipeline.unet.eval()
    _time_with_and_without(session, "LoRA on all layers", pipeline, steps, **options)
    check_kernels(settings)
