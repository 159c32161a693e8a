"""The architecture of the official models, for describing them before they are downloaded."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from transformers import CLIPTextConfig, CLIPTextModel

from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.download import get_model_key
from demo_t2v.weights.convert.importer import make_modelscope_scheduler, save_component_config
from demo_t2v.weights.convert.key_maps import build_modelscope_vae
from demo_t2v.weights.convert.openclip import build_openclip_tokenizer
from demo_t2v.weights.model import ModelInfo


def build_official_pipeline(motion: bool = True) -> DemoPipeline:
    """Build DEMO, or ModelScopeT2V if `motion` is False, on the meta device."""
    sizes: dict[str, Any] = {"hidden_size": 1024, "intermediate_size": 4096}  # OpenCLIP ViT-H-14
    sizes |= {"num_hidden_layers": 24, "num_attention_heads": 16}
    with torch.device("meta"):
        return DemoPipeline(
            unet=DemoUNet(motion=motion),
            vae=build_modelscope_vae(),
            content_encoder=CLIPTextModel(CLIPTextConfig(**sizes)),
            motion_encoder=CLIPTextModel(CLIPTextConfig(**sizes)) if motion else None,
            tokenizer=build_openclip_tokenizer(),
            scheduler=make_modelscope_scheduler(),
        )


def describe_official_model(repository: str, folder: Path) -> ModelInfo:
    """Write an official model's configs to `folder` and describe it. It cannot be loaded."""
    pipeline = build_official_pipeline(motion=get_model_key(repository) == "demo")
    pipeline.save_config(folder)
    sizes = {}
    for name, component in pipeline.components.items():
        if isinstance(component, torch.nn.Module):
            save_component_config(component, folder / name)
            sizes[name] = {key: tensor.numel() for key, tensor in component.state_dict().items()}
    return replace(ModelInfo.read(repository, folder), remote_sizes=sizes)
