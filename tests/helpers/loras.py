"""A small pipeline in which every layer affects the output, and random LoRAs for it."""

from copy import deepcopy
from functools import cache
from typing import Any
from unittest import mock

import torch
from peft import LoraConfig
from torch import Tensor, nn

from demo_t2v.models.lora_layers import use_fused_lora_layers
from demo_t2v.pipeline import DemoPipeline
from helpers.pipelines import in_one_step, latents_of
from helpers.tiny_pipeline import make_tiny_pipeline

LAYERS = ["conv_in", "proj_out", "v_proj"]
cpu_as_accelerator = mock.patch(
    "torch.accelerator.current_accelerator", mock.Mock(return_value=torch.device("cpu"))
)
"""A decorator for tests of group offloading, for which diffusers 0.37 expects an accelerator."""


@cache
def _build_pipeline() -> DemoPipeline:
    pipeline = make_tiny_pipeline(block_out_channels=(16,), attention=(True,))
    for network in (pipeline.unet, pipeline.vae, pipeline.content_encoder, pipeline.motion_encoder):
        for layer in network.modules():
            if isinstance(layer, nn.GroupNorm | nn.LayerNorm):
                layer.weight.detach().add_(1)
    return in_one_step(pipeline)


def make_pipeline() -> DemoPipeline:
    """Return a new copy of the pipeline, which runs one step with CFG."""
    return deepcopy(_build_pipeline())


def make_adapted(seed: int = 0, **settings: Any) -> DemoPipeline:
    """Return a copy of the pipeline with the LoRA `default` in its UNet and motion encoder."""
    return adapt(make_pipeline(), seed, **settings)


def adapt(pipeline: DemoPipeline, seed: int = 0, **settings: Any) -> DemoPipeline:
    """Add the random LoRA `default` to the UNet and motion encoder, and return the pipeline."""
    torch.manual_seed(seed)
    settings = {"r": 2, "lora_alpha": 3, "target_modules": LAYERS} | settings
    for network in (pipeline.unet, pipeline.motion_encoder):
        network.add_adapter(LoraConfig(init_lora_weights=False, **settings), "default")
    use_fused_lora_layers(pipeline.motion_encoder)  # so that it rounds as a loaded LoRA does
    return pipeline


def denoise(pipeline: DemoPipeline, **options: Any) -> Tensor:
    """Return the latents of a two-frame video, on the CPU."""
    return latents_of(pipeline, **{"num_frames": 2} | options).cpu()
