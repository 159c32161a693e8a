"""Models with random weights, built directly on the device."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import torch
from diffusers import DDIMScheduler, DiffusionPipeline, TextToVideoSDPipeline, UNet3DConditionModel
from filelock import FileLock
from torch import nn
from transformers import CLIPConfig, CLIPModel, CLIPTextConfig, CLIPTextModel, CLIPTokenizer

from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.importer import make_modelscope_scheduler
from demo_t2v.weights.convert.key_maps import build_modelscope_vae
from demo_t2v.weights.convert.openclip import build_openclip_tokenizer
from support.gpu.settings import Settings

Model = TypeVar("Model", bound=nn.Module)

_TOKENS: Final = {"bos_token_id": 49_406, "eos_token_id": 49_407, "pad_token_id": 0}
_SMALL_TOWER: Final = {
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 1,
}
_TEXT_TOWER: Final = {  # OpenCLIP ViT-H-14
    "hidden_size": 1024,
    "intermediate_size": 4096,
    "num_hidden_layers": 24,
    "num_attention_heads": 16,
}
_IMAGE_TOWER: Final = {
    "hidden_size": 1280,
    "intermediate_size": 5120,
    "num_hidden_layers": 32,
    "num_attention_heads": 16,
    "patch_size": 14,
}
_SMALL_UNET: Final = {
    "sample_size": 8,
    "block_out_channels": (32, 64),
    "layers_per_block": 1,
    "cross_attention_dim": 64,
    "attention_head_dim": 16,
}


def get_dtype(settings: Settings) -> torch.dtype:
    return torch.float32 if settings.is_small else torch.float16


def randomize(model: nn.Module) -> None:
    """Replace all weights, including zero-initialized ones, so that float16 does not overflow.

    A GPU multiplies zeros faster than random values.
    """
    for name, weight in model.named_parameters():
        if weight.ndim > 1:
            weight.data.normal_(0, 0.7 * weight[0].numel() ** -0.5)
        else:
            weight.data.normal_(float(name.endswith("weight")), 0.1)


def build_random(make: Callable[[], Model], settings: Settings) -> Model:
    """Build a frozen model in the benchmark's dtype."""
    torch.manual_seed(0)
    with torch.device(settings.device):
        model = make()
    randomize(model)
    nn.Module.to(model, settings.device, get_dtype(settings))  # diffusers' `to` would warn
    torch.cuda.empty_cache()
    return model.eval().requires_grad_(False)


def get_text_sizes(settings: Settings) -> dict[str, Any]:
    return (_SMALL_TOWER if settings.is_small else _TEXT_TOWER) | _TOKENS | {"hidden_act": "gelu"}


def make_unet(settings: Settings, motion: bool) -> DemoUNet:
    small = _SMALL_UNET | {"attention": (True, False), "sample_frames": settings.workload.frames}
    return DemoUNet(motion=motion, **(small if settings.is_small else {}))


def make_diffusers_unet(settings: Settings) -> UNet3DConditionModel:
    """Create diffusers' equivalent of our base UNet."""
    small = _SMALL_UNET | {
        "down_block_types": ("CrossAttnDownBlock3D", "DownBlock3D"),
        "up_block_types": ("UpBlock3D", "CrossAttnUpBlock3D"),
    }
    return UNet3DConditionModel(**(small if settings.is_small else {}))


def _build_text_encoder(settings: Settings) -> CLIPTextModel:
    return build_random(lambda: CLIPTextModel(CLIPTextConfig(**get_text_sizes(settings))), settings)


def _build_vae(settings: Settings) -> Any:
    return build_random(lambda: build_modelscope_vae(32 if settings.is_small else 128), settings)


def build_clip(settings: Settings) -> CLIPModel:
    """Build CLIP with its image encoder, which the regularization loss needs."""
    text = get_text_sizes(settings)
    image = (_SMALL_TOWER if settings.is_small else _IMAGE_TOWER) | {"hidden_act": "gelu"}
    config = CLIPConfig(text_config=text, vision_config=image, projection_dim=text["hidden_size"])
    return build_random(lambda: CLIPModel(config), settings)


def build_pipeline(settings: Settings, motion: bool) -> DemoPipeline:
    """Build DEMO, or its base model if `motion` is False."""
    pipeline = DemoPipeline(
        unet=build_random(lambda: make_unet(settings, motion), settings),
        vae=_build_vae(settings),
        content_encoder=_build_text_encoder(settings),
        motion_encoder=_build_text_encoder(settings) if motion else None,
        tokenizer=build_openclip_tokenizer(),
        scheduler=make_modelscope_scheduler(),
    )
    pipeline.set_progress_bar_config(disable=True)
    return pipeline


def build_diffusers_pipeline(settings: Settings) -> TextToVideoSDPipeline:
    """Build the base model from the classes of diffusers and transformers alone."""
    with tempfile.TemporaryDirectory() as folder:
        build_openclip_tokenizer().save_pretrained(folder)
        tokenizer = CLIPTokenizer.from_pretrained(folder, pad_token="!")
    pipeline = TextToVideoSDPipeline(
        unet=build_random(lambda: make_diffusers_unet(settings), settings),
        vae=_build_vae(settings),
        text_encoder=_build_text_encoder(settings),
        tokenizer=tokenizer,
        scheduler=DDIMScheduler.from_config(make_modelscope_scheduler().config),
    )
    pipeline.set_progress_bar_config(disable=True)
    return pipeline


def save_once(
    settings: Settings, name: str, build: Callable[[], DiffusionPipeline | nn.Module]
) -> Path:
    """Return a model's folder, which the first side that needs the model writes."""
    folder = Path(settings.folder, "models", name)
    folder.parent.mkdir(exist_ok=True)
    with FileLock(folder.with_suffix(".lock")):
        if not folder.exists():
            partial = folder.with_suffix(".partial")
            build().save_pretrained(partial)
            partial.rename(folder)
    return folder


def save_base_model(settings: Settings) -> Path:
    return save_once(settings, "base", lambda: build_pipeline(settings, motion=False))
