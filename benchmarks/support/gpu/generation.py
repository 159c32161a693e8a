"""The generation sides of this project and of diffusers."""

from __future__ import annotations

from typing import Any

import torch
from diffusers import TextToVideoSDPipeline
from numpy.typing import NDArray
from torch import nn

from demo_t2v.pipeline import DemoPipeline
from support.gpu.calls import Generate, Mark, time_batch, time_both_batches, warm_up
from support.gpu.models import build_diffusers_pipeline, build_pipeline
from support.gpu.session import Session
from support.gpu.settings import GUIDANCE_SCALE, PROMPT, Settings


def get_call_options(settings: Settings) -> dict[str, Any]:
    workload = settings.workload
    size = {"height": workload.resolution, "width": workload.resolution}
    return size | {"num_frames": workload.frames, "guidance_scale": GUIDANCE_SCALE}


def set_fused_kernels(pipeline: DemoPipeline, enabled: bool) -> None:
    if enabled:
        pipeline.enable_fused_kernels()
    else:
        pipeline.disable_fused_kernels()


def wrap_ours(pipeline: DemoPipeline, **options: Any) -> Generate:
    def generate(batch_size: int, steps: int, mark: Mark) -> NDArray[Any]:
        def on_step(_pipeline: Any, _step: int, _timestep: Any, tensors: Any) -> Any:
            mark()
            return tensors

        return pipeline(
            [PROMPT] * batch_size,
            num_inference_steps=steps,
            generator=torch.Generator().manual_seed(0),
            callback_on_step_end=on_step,
            **options,
        ).frames

    return generate


def wrap_diffusers(pipeline: TextToVideoSDPipeline, settings: Settings) -> Generate:
    # diffusers decodes a whole batch at once, which needs tens of GiB. Like the other sides, this
    # side decodes one video at a time.
    decode = pipeline.decode_latents
    pipeline.decode_latents = lambda latents: torch.cat([decode(one) for one in latents.split(1)])

    def generate(batch_size: int, steps: int, mark: Mark) -> NDArray[Any]:
        return pipeline(
            [PROMPT] * batch_size,
            num_inference_steps=steps,
            generator=torch.Generator().manual_seed(0),
            callback=lambda *_: mark(),
            **get_call_options(settings),
        ).frames

    return generate


def time_ours(session: Session, motion: bool, fused: bool) -> None:
    pipeline = build_pipeline(session.settings, motion)
    set_fused_kernels(pipeline, fused)
    model = "demo" if motion else "base"
    generate = wrap_ours(pipeline, **get_call_options(session.settings))
    time_both_batches(session, model if fused else f"{model}-unfused", model, generate)


def time_diffusers(session: Session) -> None:
    generate = wrap_diffusers(build_diffusers_pipeline(session.settings), session.settings)
    time_both_batches(session, "diffusers", "base", generate)


def time_compiled(session: Session, is_large: bool) -> None:
    """Time diffusers with channels-last weights, `torch.compile` and CUDA graphs.

    Each batch size has its own process, so that both compile at the same time.
    """
    settings = session.settings
    pipeline = build_diffusers_pipeline(settings)
    for layer in (*pipeline.unet.modules(), *pipeline.vae.modules()):
        if isinstance(layer, nn.Conv2d):  # the format does not apply to 3D convolutions
            layer.to(memory_format=torch.channels_last)
    # On the CPU, tracing is enough to check this side, and needs no C++ compiler.
    options = {"backend": "eager"} if settings.is_small else {"mode": "reduce-overhead"}
    pipeline.unet = torch.compile(pipeline.unet, dynamic=False, **options)
    pipeline.vae.decode = torch.compile(pipeline.vae.decode, dynamic=False, **options)
    generate = wrap_diffusers(pipeline, settings)
    batch_size = settings.workload.large_batch if is_large else 1
    # A graph is recorded on its second run, and a single video is decoded only once per call.
    for _ in range(1 if is_large else 2):
        warm_up(generate, batch_size)
    with session.turn():
        time_batch(session, "diffusers-compiled", "base", generate, is_large)
        session.finish()
