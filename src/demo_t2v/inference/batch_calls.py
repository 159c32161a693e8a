"""Denoise and decode one batch with a pipeline. `Runner` decides when, and what to retry."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from demo_t2v.call_state import StepObserver
from demo_t2v.config.inference import ResolvedConfig
from demo_t2v.core.compiler import as_compile_error
from demo_t2v.data.video.audio import Audio
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.inference.batch_errors import CancelledError, is_fatal, mark_as_decoding_error
from demo_t2v.inference.input_images import load_input_images
from demo_t2v.inference.jobs import Job, PrecisionOverflowError, Texts, split_batches
from demo_t2v.inference.pipeline_calls import (
    get_callback_tensor_names,
    get_calls,
    warn_about_negative_prompts,
)
from demo_t2v.inference.prompt_embeds import PromptEmbeds, get_prompt_arguments
from demo_t2v.loaders.offloading import release_interrupted_call
from demo_t2v.weights.model import VideoPipeline

DecodedVideo = NDArray[np.uint8] | ArithmeticError
"""A video's frames (F, H, W, 3), or the error if they contain non-finite values."""


_FLOAT32_MESSAGE: Final = (
    "The model produced NaN or infinite values in float32. Lower the guidance scales and "
    "strengths, or check that its weights are intact."
)


@dataclass(frozen=True)
class StepState:
    """The state of a batch after one denoising step."""

    number: int
    """The step number, starting at 1."""
    total: int
    """The total number of scheduler steps, which can exceed `num_inference_steps`."""
    latents: Tensor
    """The latents that the next step will denoise, of shape (B, C, F, h, w)."""
    clean: Tensor
    """The clean latents predicted in this step, of shape (B, C, F, h, w)."""


OnStep = Callable[[StepState], None]
"""Called after each step of a batch. It can raise CancelledError, but must not change weights."""
OnProgress = Callable[[int], None]
"""Called with the number of newly completed steps, summed over the videos in the batch.

The counts are scaled so that they add up to `num_inference_steps` for each video. If a batch fails,
the callback receives a negative number that undoes the progress already reported for that batch.
"""


@dataclass(frozen=True)
class DenoisedBatch:
    """The clean latents (B, C, F, h, w) of a batch, and the time taken to denoise them."""

    jobs: Sequence[Job]
    latents: Tensor
    seconds: float
    attention: Tensor | None = None
    """The motion attention maps of shape (B, T, F, h, w), if requested."""
    audio: Sequence[Audio] = ()
    """The audio track of each video, if the model generates audio."""
    has_used_kernels: bool = False
    """Whether the UNet ran with the fused kernels. By default, decoding does the same."""


def denoise_batch(
    pipeline: VideoPipeline,
    config: ResolvedConfig,
    jobs: Sequence[Job],
    *,
    prompt_embeds: Mapping[Texts, PromptEmbeds],
    images: Mapping[str, str],
    on_progress: OnProgress | None,
    on_step: OnStep | None,
    output_attention: bool,
) -> DenoisedBatch:
    """Call the pipeline once for all `jobs`. `Runner` describes `prompt_embeds` and `images`."""
    warn_about_negative_prompts(pipeline, jobs, config)
    height, width = jobs[0].size or (config.height, config.width)
    requested = config.num_inference_steps
    counted = 0
    is_denoised = has_used_kernels = False
    started = time.monotonic()
    inputs = get_callback_tensor_names(pipeline) if on_step else ["latents"]

    def after_step(
        pipeline: VideoPipeline, step: int, _timestep: Any, tensors: dict[str, Any]
    ) -> dict[str, Any]:
        nonlocal counted, is_denoised, has_used_kernels
        total = len(pipeline.scheduler.timesteps)
        if on_progress:
            new = len(jobs) * ((step + 1) * requested // total - step * requested // total)
            counted += new
            on_progress(new)
        if on_step:
            latents = tensors["latents"]
            on_step(StepState(step + 1, total, latents, tensors.get("clean", latents)))
        is_denoised = step + 1 == total
        has_used_kernels = get_calls(pipeline).has_used_kernels()
        return tensors

    try:
        call: Callable[..., Any] = pipeline
        if jobs[0].image is not None:
            local = [replace(job, image=images.get(str(job.image), job.image)) for job in jobs]
            call = partial(
                pipeline.as_image_to_video(), image=load_input_images(local, height, width)
            )
        arguments = get_calls(pipeline).get_pipeline_arguments(config)
        if jobs[0].flow_shift is not None:  # follows the size, which a batch shares
            arguments["flow_shift"] = jobs[0].flow_shift
        if output_attention:
            call = partial(call, output_attention=True)
        output = call(
            **get_prompt_arguments(
                [job.with_substitutes_applied for job in jobs],
                config,
                prompt_embeds,
                pipeline.speed_calibration,
            ),
            **arguments,
            num_frames=config.num_frames,
            height=height,
            width=width,
            num_inference_steps=requested,
            guider=make_guidance(**config.guidance_kwargs),
            generator=[torch.Generator("cpu").manual_seed(job.seed) for job in jobs],
            callback_on_step_end=StepObserver(after_step),
            callback_on_step_end_tensor_inputs=inputs,
        )
    except Exception as error:
        if is_denoised:  # third-party pipelines decode in the same call
            mark_as_decoding_error(error)
        if on_progress:
            on_progress(-counted)
        device = pipeline._execution_device
        if isinstance(error, CancelledError) or not is_fatal(error, device):
            release_interrupted_call(pipeline)  # the device still works
        if compile_error := as_compile_error(error):
            raise compile_error from error
        raise
    seconds = time.monotonic() - started
    attention = getattr(output, "attention", None)
    audio = get_calls(pipeline).get_audio(output)
    return DenoisedBatch(jobs, output.frames, seconds, attention, audio, has_used_kernels)


@torch.no_grad()  # grad mode is per thread, and decoding runs in a worker thread
def decode_batch(
    pipeline: VideoPipeline, latents: Tensor, size: int, dtype: str
) -> list[DecodedVideo]:
    """Decode `size` frames at a time, keeping only one chunk in floating-point format.

    The model's `dtype` decides the error for a video with non-finite values.
    """
    frames = [
        to_uint8(frame) if np.isfinite(frame).all() else None
        for frame in get_calls(pipeline).iter_output_frames(latents, size)
    ]
    videos: list[DecodedVideo] = []
    for video in split_batches(frames, len(frames) // len(latents)):
        finite = [frame for frame in video if frame is not None]
        if len(finite) == len(video):
            videos.append(np.stack(finite))
        elif dtype == "float32":
            videos.append(ArithmeticError(_FLOAT32_MESSAGE))
        else:
            videos.append(PrecisionOverflowError())
    return videos


def to_uint8(video: NDArray[np.float32]) -> NDArray[np.uint8]:
    """Convert values in [0, 1] to uint8. Raises ArithmeticError for non-finite values."""
    if not np.isfinite(video).all():
        raise PrecisionOverflowError
    return (video * 255.0).round().clip(0, 255).astype(np.uint8)
