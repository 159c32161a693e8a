"""The generation sides of this project and of diffusers."""

from __future__ import annotations

from importlib import import_module
from typing import Any, Final, Literal

import torch
from diffusers import TextToVideoSDPipeline
from numpy.typing import NDArray
from torch import nn
from torch._dynamo.callback import CallbackArgs, CallbackTrigger, on_compile_end, on_compile_start

from demo_t2v.call_state import StepObserver
from demo_t2v.pipeline import DemoPipeline
from support.gpu.calls import (
    Generate,
    Mark,
    Variant,
    time_both_batches,
    time_large_batch,
    time_rounds,
    warm_up,
)
from support.gpu.counters import COUNTS, check_kernels, start_counting
from support.gpu.models import build_diffusers_pipeline, build_pipeline
from support.gpu.session import Session
from support.gpu.settings import GUIDANCE_SCALE, PROMPT, Settings

Mode = Literal["graphs", "default", "plain"]
"""The defaults with CUDA graphs, the defaults alone, or neither kernels nor graphs."""

_COMPILE_PROCESSES: Final = 5
"""Compile workers per side. Two sides compile during other sides' turns, and must leave cores."""


def get_call_options(settings: Settings) -> dict[str, Any]:
    workload = settings.workload
    size = {"height": workload.resolution, "width": workload.resolution}
    return size | {"num_frames": workload.frames, "guidance_scale": GUIDANCE_SCALE}


def set_mode(pipeline: DemoPipeline, mode: Mode) -> None:
    if mode == "plain":
        pipeline.disable_fused_kernels()
    else:
        pipeline.unet.fused_kernels = pipeline.vae.fused_kernels = None  # automatic
    if mode == "graphs":
        pipeline.enable_cuda_graphs()
    else:
        pipeline.disable_cuda_graphs()


def wrap_ours(pipeline: DemoPipeline, mode: Mode, **options: Any) -> Generate:
    def generate(batch_size: int, steps: int, mark: Mark) -> NDArray[Any]:
        def on_step(_pipeline: Any, _step: int, _timestep: Any, tensors: Any) -> Any:
            mark()
            return tensors

        set_mode(pipeline, mode)
        return pipeline(
            [PROMPT] * batch_size,
            num_inference_steps=steps,
            generator=torch.Generator().manual_seed(0),
            callback_on_step_end=StepObserver(on_step),  # as in the CLI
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


def time_ours(session: Session, motion: bool) -> None:
    settings = session.settings
    start_counting()
    pipeline = build_pipeline(settings, motion)
    model = "demo" if motion else "base"
    options = get_call_options(settings)
    graphs = Variant(f"{model}-graphs", wrap_ours(pipeline, "graphs", **options), has_graphs=True)
    default = Variant(model, wrap_ours(pipeline, "default", **options))
    plain = Variant(f"{model}-plain", wrap_ours(pipeline, "plain", **options))
    warm_up(graphs.generate, 1, settings.workload.short_steps)
    warm_up(default.generate, 1)
    warm_up(plain.generate, 1)
    time_large_batch(session, model, [default, plain])  # too large for a graph
    time_rounds(session, model, [default, plain, graphs])
    check_kernels(settings)
    if not (COUNTS["replays"] or settings.is_small):
        raise RuntimeError("The last call with --cuda-graphs replayed no graph.")


def time_diffusers(session: Session) -> None:
    generate = wrap_diffusers(build_diffusers_pipeline(session.settings), session.settings)
    time_both_batches(session, "diffusers", "base", generate)


def time_compiled(session: Session, is_large: bool) -> None:
    """Time diffusers with channels-last weights, `torch.compile` and CUDA graphs.

    Each batch size has its own process, so that both compile at the same time. Compiling takes
    minutes on the CPU, and continues during other sides' turns. The first run of the compiled code
    times its kernels to choose their launch parameters, so it gets a turn.
    """
    session.enter_background()
    import_module("torch._inductor.config").compile_threads = _COMPILE_PROCESSES

    def on_start(event: CallbackArgs) -> None:
        if event.callback_trigger is CallbackTrigger.DYNAMO:
            session.enter_background()

    def on_end(event: CallbackArgs) -> None:
        if event.callback_trigger is CallbackTrigger.DYNAMO:
            session.start_turn()

    on_compile_start(on_start)
    on_compile_end(on_end)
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
    variants = [Variant("diffusers-compiled", generate, has_graphs=True)]
    # A graph is recorded on its second run, and a single video is decoded only once per call.
    for _ in range(1 if is_large else 3):
        warm_up(generate, settings.workload.large_batch if is_large else 1)
    (time_large_batch if is_large else time_rounds)(session, "base", variants)
