"""Models of the published sizes, in files that take no disk: their weights are holes."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import torch
from diffusers import (
    AutoencoderKLLTXVideo,
    AutoencoderKLWan,
    FlowMatchEulerDiscreteScheduler,
    LTXPipeline,
    LTXVideoTransformer3DModel,
    ModelMixin,
    WanImageToVideoPipeline,
    WanPipeline,
    WanTransformer3DModel,
)
from torch import nn
from transformers import (
    CLIPTextConfig,
    CLIPTextModel,
    CLIPTokenizer,
    T5Config,
    T5EncoderModel,
    UMT5Config,
    UMT5EncoderModel,
)

from demo_t2v.loaders.model_folder import BUILT_IN
from demo_t2v.model_zoo.convert.importer import modelscope_scheduler
from demo_t2v.model_zoo.convert.key_maps import modelscope_autoencoder
from demo_t2v.model_zoo.convert.openclip import clip_tokenizer
from demo_t2v.models.unet import DemoUNet
from demo_t2v.pipeline import DemoPipeline

_TOWER: Final = {"hidden_size": 1024, "intermediate_size": 4096, "num_hidden_layers": 24}
_T5: Final = {"d_model": 4096, "d_ff": 10240, "d_kv": 64, "num_heads": 64, "num_layers": 24}
_BYTES: Final = {"F16": 2, "BF16": 2, "F32": 4}
_FILE: Final = 4 << 30
"""Size from which another file begins: a process may map no more than there is memory."""


def demo() -> DemoPipeline:
    """Ryan-PR/DEMO, with the text encoders of OpenCLIP ViT-H-14."""
    towers = [CLIPTextModel(CLIPTextConfig(**_TOWER, num_attention_heads=16)) for _ in range(2)]
    return DemoPipeline(
        unet=DemoUNet(),
        vae=modelscope_autoencoder(),
        content_encoder=towers[0],
        motion_encoder=towers[1],
        tokenizer=clip_tokenizer(),
        scheduler=modelscope_scheduler(),
    )


def wan(**sizes: int) -> WanPipeline:
    """Wan 2.1; the defaults of diffusers are those of 14B."""
    return WanPipeline(
        transformer=WanTransformer3DModel(**sizes),
        vae=AutoencoderKLWan(),
        text_encoder=UMT5EncoderModel(UMT5Config(**_T5, vocab_size=256_384)),
        tokenizer=_tokenizer(),
        scheduler=FlowMatchEulerDiscreteScheduler(shift=3.0),
    )


def wan_from_pictures() -> WanImageToVideoPipeline:
    """Wan 2.2 I2V-A14B. Latents of the picture and a mask stand beside the noisy latents."""
    parts = wan().components | {
        name: WanTransformer3DModel(in_channels=36) for name in ("transformer", "transformer_2")
    }
    return WanImageToVideoPipeline(**parts, boundary_ratio=0.9)


def ltx() -> LTXPipeline:
    """Lightricks/LTX-Video, whose sizes are diffusers' defaults."""
    return LTXPipeline(
        transformer=LTXVideoTransformer3DModel(),
        vae=AutoencoderKLLTXVideo(),
        text_encoder=T5EncoderModel(T5Config(**_T5, feed_forward_proj="gated-gelu")),
        tokenizer=_tokenizer(),
        scheduler=FlowMatchEulerDiscreteScheduler(),
    )


def _tokenizer() -> CLIPTokenizer:
    """Any one does: memory depends on the length of a text alone."""
    return CLIPTokenizer.from_pretrained(BUILT_IN["sprites"] / "tokenizer")


MODELS: Final[Mapping[str, Callable[[], Any]]] = {
    "DEMO": demo,
    "Wan 2.1 1.3B": lambda: wan(num_attention_heads=12, ffn_dim=8960, num_layers=30),
    "Wan 2.1 14B": wan,
    "Wan 2.2 I2V-A14B": wan_from_pictures,
    "LTX-Video": ltx,
}


def save(name: str, folder: Path) -> None:
    """Save one of `MODELS`, in the precisions that it runs in."""
    with torch.device("meta"):
        pipeline = MODELS[name]()
    pipeline.save_config(folder)
    for part, component in pipeline.components.items():
        if isinstance(component, nn.Module):
            half = "F16" if name == "DEMO" else "BF16"
            _save(component, folder / part, "F32" if part == "vae" and name != "DEMO" else half)
        elif component is not None:
            component.save_pretrained(folder / part)


def _save(network: Any, folder: Path, dtype: str) -> None:
    """Save a network; `dtype` is the name of its precision in safetensors files."""
    name = "diffusion_pytorch_model" if isinstance(network, ModelMixin) else "model"
    network.save_config(folder) if name != "model" else network.config.save_pretrained(folder)
    files: list[dict[str, Any]] = [{}]
    size = 0
    # A weight that two layers share has one name in the files.
    for key, weight in {
        id(w): (k, w) for k, w in network.state_dict(keep_vars=True).items()
    }.values():
        if size > _FILE:
            files.append({})
            size = 0
        start, size = size, size + weight.numel() * _BYTES[dtype]
        files[-1][key] = {"dtype": dtype, "shape": [*weight.shape], "data_offsets": [start, size]}
    weight_map = {}
    for number, header in enumerate(files, 1):
        file = f"{name}-{number:05}-of-{len(files):05}.safetensors"
        text = json.dumps({"__metadata__": {"format": "pt"}, **header}).encode()
        end = max(tensor["data_offsets"][1] for tensor in header.values())
        with (folder / file).open("wb") as stream:
            stream.write(len(text).to_bytes(8, "little") + text)
            stream.truncate(stream.tell() + end)
        weight_map |= dict.fromkeys(header, file)
    index = json.dumps({"metadata": {}, "weight_map": weight_map})
    (folder / f"{name}.safetensors.index.json").write_text(index, encoding="utf-8")
