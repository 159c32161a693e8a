"""Estimate GPU time for ZeroGPU, the shared GPU pool of Hugging Face Spaces."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from demo_t2v.config import InferenceConfig
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.diffusion.windows import get_default_stride, split_windows
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.visualization.step_attention import select_attention_steps
from demo_t2v.web.request import GenerationRequest
from demo_t2v.weights.memory import read_component_infos
from demo_t2v.weights.model import ModelInfo

_STARTUP_SECONDS: Final = 15.0
"""Seconds to start a worker, move the weights to the GPU and write the files."""
_STEP_SECONDS: Final = 0.1
"""Fixed overhead per denoising step and window, in seconds."""
_THROUGHPUT: Final = 1.5e16
"""Assumed throughput, in units of (model parameters x pixels) per second. It was not measured.

The official UNet has 1.7B parameters and needs 5.9 TFLOP for 16 frames at 256x256. For that model,
the assumed throughput corresponds to 50 TFLOP/s. That rate is about 20% of the peak performance of
half of an RTX Pro 6000 Blackwell GPU.
"""


def make_duration_estimator(model: ModelInfo) -> Callable[[GenerationRequest], int]:
    """Return the `duration` function for `spaces.GPU`.

    The model's size is read now, because ZeroGPU deletes downloaded weight files at launch.
    """
    return partial(estimate_gpu_seconds, model, parameters=_count_parameters(model))


def _count_parameters(model: ModelInfo) -> int:
    return read_component_infos(model.folder)[model.spec.denoiser].parameters


def estimate_gpu_seconds(
    model: ModelInfo, request: GenerationRequest, parameters: int | None = None
) -> int:
    """Estimate the GPU time to request from ZeroGPU, in seconds.

    If the estimate is too low, ZeroGPU may abort the request. If it is too high, the request gets a
    lower priority, or is rejected when the estimate exceeds the visitor's remaining quota. The
    estimate is not capped, because the maximum duration depends on the account. A model chosen in
    the selector takes precedence over `model`. `parameters` is the size of the denoiser of `model`,
    which is read from the weight files by default.
    """
    if request.model:
        model = ModelInfo.read(request.model, BUILT_IN[request.model])
    config = model.resolve_config(request.to_config(InferenceConfig(), 1.0))
    if request.model or parameters is None:  # the files of built-in models are not deleted
        parameters = _count_parameters(model)
    windows = _list_windows(model, config.num_frames)
    pixels: int = (
        sum(window.stop - window.start for window in windows) * config.height * config.width
    )
    guidance = make_guidance(**config.guidance_kwargs)
    predictions = guidance.max_predictions
    if guidance.bypass.value != 0:
        predictions += 1
    step = _STEP_SECONDS * len(windows) + parameters * pixels * predictions / _THROUGHPUT
    steps = config.num_inference_steps
    if config.scheduler == "heun":  # calls the model twice in every step but the last
        steps = 2 * steps - 1
    if request.tab == "attention":
        steps += len(select_attention_steps(steps))
    videos: int = request.options["repeat_times"] * len(request.motion_strengths)
    if grid := request.grid:
        videos = len(grid.columns) * len(grid.rows)
    return math.ceil(_STARTUP_SECONDS + videos * steps * step)


def _list_windows(model: ModelInfo, num_frames: int) -> list[slice]:
    """Return the overlapping windows in which the pipeline denoises a video by default."""
    if not model.is_demo:
        return [slice(0, num_frames)]
    length = model.defaults.frames
    stride = get_default_stride(length, model.index.get("window_stride"))
    return split_windows(num_frames, length, stride)
