"""A fast random model whose 8-bit frames depend on its prompts and settings."""

from copy import deepcopy
from functools import cache
from pathlib import Path

import torch
from peft import LoraConfig
from torch import nn

from demo_t2v.conditioning.speed import SpeedAdverbs, SpeedCalibration
from demo_t2v.loaders.motion_tokens import MotionToken, encode_empty_prompt
from demo_t2v.pipeline import DemoPipeline
from helpers.pipelines import in_one_step
from helpers.tiny_networks import FLAT
from helpers.tiny_pipeline import make_tiny_pipeline

SPEEDS = SpeedCalibration(
    SpeedAdverbs("slowly", "quickly"), (-1.0, 0.0, 1.0), (0.01, 0.02, 0.04), (0.5, 1.0, 2.0)
)


@cache
def _build_pipeline() -> DemoPipeline:
    pipeline = make_tiny_pipeline(**FLAT)
    for model in (pipeline.unet, pipeline.vae, pipeline.content_encoder, pipeline.motion_encoder):
        for layer in model.modules():
            if isinstance(layer, nn.GroupNorm | nn.LayerNorm):
                layer.weight.detach().add_(1)  # gains near 0 would hide the layer's input
    return in_one_step(pipeline)


def make_sensitive_pipeline() -> DemoPipeline:
    """Return a new pipeline that generates 4 frames at 32x32 in one step, from pure noise."""
    return deepcopy(_build_pipeline())


def save_sensitive_model(folder: Path) -> Path:
    """Save the pipeline with the speed calibration `SPEEDS`."""
    _build_pipeline().save_pretrained(folder)
    SPEEDS.write(folder)
    return folder


def save_random_lora(folder: Path) -> Path:
    pipeline = make_sensitive_pipeline()
    torch.manual_seed(0)
    config = LoraConfig(r=2, lora_alpha=3, target_modules=["proj_out"], init_lora_weights=False)
    pipeline.unet.add_adapter(config, "default")
    pipeline.save_lora_weights(folder)
    return folder


def save_random_token(file: Path, seed: int = 0) -> Path:
    """Save a motion token named `<hop>`."""
    null_state = encode_empty_prompt(_build_pipeline().make_text_conditioner())
    vectors = torch.randn(2, len(null_state), generator=torch.Generator().manual_seed(seed))
    MotionToken("hop", vectors, null_state).save(file)
    return file
