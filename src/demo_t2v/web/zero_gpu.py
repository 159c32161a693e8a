"""Time on ZeroGPU, the GPUs that Hugging Face's Spaces share."""

from __future__ import annotations

import math
from typing import Final

from demo_t2v.config import InferenceConfig
from demo_t2v.diffusion.guidance import make_guidance
from demo_t2v.model_zoo.memory import read_networks
from demo_t2v.model_zoo.model import ModelInfo
from demo_t2v.web.request import GenerationRequest

_START: Final = 15.0
"""Seconds to start a process, to move the weights to the GPU, and to write the files."""
_STEP: Final = 0.1
"""Seconds of a step of the smallest network."""
_RATE: Final = 1.5e16
"""Parameters times pixels a second. The published network has 1.7 billion parameters and takes 5.9
TFLOP for 16 frames of 256x256 pixels; the rate is that of 50 TFLOP/s, a fifth of what half an RTX
Pro 6000 Blackwell reaches at best. It is not measured."""


def gpu_seconds(model: ModelInfo, request: GenerationRequest) -> int:
    """The seconds to ask ZeroGPU for, which may end a request that takes longer.

    It refuses a request for more seconds than the visitor has left, and serves short ones first.
    There is no upper limit here, since the longest time that it allows depends on the account.
    """
    config = model.complete(request.config(InferenceConfig(), 1.0))
    denoiser = read_networks(model.folder)["unet" if model.is_demo else "transformer"]
    pixels = config.num_frames * config.height * config.width
    predictions = make_guidance(**config.guidance).max_predictions
    step = _STEP + denoiser.parameters * pixels * predictions / _RATE
    videos: int = request.options["repeat_times"] * len(request.strengths)
    if grid := request.grid:
        videos = len(grid.columns) * len(grid.rows)
    return math.ceil(_START + videos * config.num_inference_steps * step)
