"""A tiny pipeline of each model family, and random LoRAs for it."""

from functools import cache
from typing import Any

import torch
from torch import Tensor

from demo_t2v.motion_pipelines import LTX2MotionPipeline, LTXMotionPipeline, WanMotionPipeline
from demo_t2v.pipeline import DemoPipeline
from helpers.loras import denoise, make_pipeline
from helpers.tiny_ltx2 import ltx2_components
from helpers.tiny_video_models import ltx_components, wan_components

TRANSFORMER_LAYERS = ("attn1.to_q", "attn1.to_k", "attn2.to_v")
LAYERS = {
    "DEMO": (
        "unet.time_embedding.linear_1",
        "unet.time_embedding.linear_2",
        "motion_encoder.encoder.layers.0.self_attn.v_proj",
    ),
    "Wan": tuple(f"transformer.blocks.0.{name}" for name in TRANSFORMER_LAYERS),
    "LTX": tuple(f"transformer.transformer_blocks.0.{name}" for name in TRANSFORMER_LAYERS),
    "LTX-2": (
        "transformer.transformer_blocks.0.attn1.to_q",
        "transformer.transformer_blocks.0.audio_attn1.to_k",
        "connectors.text_proj_in",
    ),
}
FAMILIES = tuple(LAYERS)
NORM = "transformer.blocks.0.attn1.norm_q"


@cache
def build(family: str) -> Any:
    if family == "DEMO":
        return make_pipeline()
    if family == "Wan":
        return WanMotionPipeline(**wan_components())
    if family == "LTX-2":
        return LTX2MotionPipeline(**ltx2_components())
    return LTXMotionPipeline(**ltx_components())


def get_layer(pipe: Any, name: str) -> Any:
    component, _, path = name.partition(".")
    return getattr(pipe, component).get_submodule(path)


def make_lora(family: str, seed: int) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return a LoRA for two of the three layers, and its update of each weight."""
    generator, tensors, updates = torch.Generator().manual_seed(seed), {}, {}
    for name in LAYERS[family][: seed % 3] + LAYERS[family][seed % 3 + 1 :]:
        out, into = get_layer(build(family), name).weight.shape
        down, up = (torch.randn(size, generator=generator) / 4 for size in ((2, into), (out, 2)))
        tensors |= {f"{name}.lora_A.weight": down, f"{name}.lora_B.weight": up}
        updates[name] = up @ down
    if family == "Wan" and seed % 2:
        shape = get_layer(build(family), NORM).weight.shape
        tensors[f"{NORM}.diff"] = updates[NORM] = torch.randn(shape, generator=generator)
    return tensors, updates


def generate(pipe: Any, **options: Any) -> Tensor:
    """Return the latents of a short video after two steps."""
    options["num_inference_steps"] = 2
    if isinstance(pipe, DemoPipeline):
        return denoise(pipe, **options)
    options |= {"height": 32, "width": 32, "num_frames": 9, "max_sequence_length": 16}
    if isinstance(pipe, LTX2MotionPipeline):
        options |= {"stg_scale": 0, "audio_stg_scale": 0}
    generator = torch.Generator().manual_seed(0)
    latents: Tensor = pipe("a car", generator=generator, output_type="latent", **options).frames
    return latents
