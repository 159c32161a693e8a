"""Full-size models saved as sparse files, so that their weights use no disk space."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import torch
from diffusers import (
    AutoencoderKLLTX2Audio,
    AutoencoderKLLTX2Video,
    AutoencoderKLLTXVideo,
    AutoencoderKLWan,
    FlowMatchEulerDiscreteScheduler,
    LTX2Pipeline,
    LTX2VideoTransformer3DModel,
    LTXPipeline,
    LTXVideoTransformer3DModel,
    ModelMixin,
    WanImageToVideoPipeline,
    WanPipeline,
    WanTransformer3DModel,
)
from diffusers.pipelines.ltx2 import LTX2TextConnectors, LTX2Vocoder
from torch import nn
from transformers import (
    CLIPTokenizer,
    Gemma3Config,
    Gemma3ForConditionalGeneration,
    T5Config,
    T5EncoderModel,
    UMT5Config,
    UMT5EncoderModel,
)

from demo_t2v.backbones.specs import get_spec_for_pipeline
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.weights.convert.architecture import build_official_pipeline

_T5: Final = {"d_model": 4096, "d_ff": 10240, "d_kv": 64, "num_heads": 64, "num_layers": 24}
_BYTES: Final = {"F16": 2, "BF16": 2, "F32": 4}
_MAX_SHARD_BYTES: Final = 4 << 30
"""Shard size limit, since a process may be unable to map a file larger than physical memory."""


def wan(**sizes: int) -> WanPipeline:
    """Build Wan 2.1. The diffusers defaults correspond to the 14B model."""
    return WanPipeline(
        transformer=WanTransformer3DModel(**sizes),
        vae=AutoencoderKLWan(),
        text_encoder=UMT5EncoderModel(UMT5Config(**_T5, vocab_size=256_384)),
        tokenizer=_tokenizer(),
        scheduler=FlowMatchEulerDiscreteScheduler(shift=3.0),
    )


def wan_image_to_video() -> WanImageToVideoPipeline:
    """Build Wan 2.2 I2V-A14B, whose input also includes image latents and a mask."""
    parts = wan().components | {
        name: WanTransformer3DModel(in_channels=36) for name in ("transformer", "transformer_2")
    }
    return WanImageToVideoPipeline(**parts, boundary_ratio=0.9)


def wan_experts() -> WanPipeline:
    """Build Wan 2.2 T2V-A14B."""
    parts = wan().components | {"transformer_2": WanTransformer3DModel()}
    return WanPipeline(**parts, boundary_ratio=0.875)


def wan_5b() -> WanPipeline:
    """Build Wan 2.2 TI2V-5B, whose VAE compresses 16x spatially."""
    sizes = {"num_attention_heads": 24, "ffn_dim": 14336, "num_layers": 30}
    vae = AutoencoderKLWan(
        base_dim=160,
        decoder_base_dim=256,
        z_dim=48,
        latents_mean=[0.0] * 48,
        latents_std=[1.0] * 48,
        is_residual=True,
        in_channels=12,
        out_channels=12,
        patch_size=2,
        scale_factor_spatial=16,
    )
    parts = wan(in_channels=48, out_channels=48, **sizes).components | {"vae": vae}
    return WanPipeline(**parts, expand_timesteps=True)


def ltx() -> LTXPipeline:
    """Build Lightricks/LTX-Video, which matches the diffusers defaults."""
    return LTXPipeline(
        transformer=LTXVideoTransformer3DModel(),
        vae=AutoencoderKLLTXVideo(),
        text_encoder=T5EncoderModel(T5Config(**_T5, feed_forward_proj="gated-gelu")),
        tokenizer=_tokenizer(),
        scheduler=FlowMatchEulerDiscreteScheduler(),
    )


def ltx2() -> LTX2Pipeline:
    """Build Lightricks/LTX-2 (19B), with the Gemma 3 12B text encoder."""
    text = {"hidden_size": 3840, "intermediate_size": 15360, "num_hidden_layers": 48}
    vision = {"hidden_size": 1152, "intermediate_size": 4304, "num_hidden_layers": 27}
    gemma = Gemma3Config(
        text_config=text | {"num_attention_heads": 16, "num_key_value_heads": 8},
        vision_config=vision | {"num_attention_heads": 16, "image_size": 896, "patch_size": 14},
    )
    return LTX2Pipeline(
        transformer=LTX2VideoTransformer3DModel(rope_type="split"),
        connectors=LTX2TextConnectors(rope_type="split"),
        vae=AutoencoderKLLTX2Video(
            decoder_causal=False, spatial_compression_ratio=32, temporal_compression_ratio=8
        ),
        audio_vae=AutoencoderKLLTX2Audio(),
        vocoder=LTX2Vocoder(),
        text_encoder=Gemma3ForConditionalGeneration(gemma),
        tokenizer=_tokenizer(),
        scheduler=FlowMatchEulerDiscreteScheduler(use_dynamic_shifting=True),
    )


def ltx2_3() -> LTX2Pipeline:
    """Build LTX-2.3 (22B), with the sizes of the diffusers conversion script."""
    from diffusers.pipelines.ltx2.vocoder import LTX2VocoderWithBWE  # not in diffusers 0.37

    features = ("gated_attn", "cross_attn_mod", "audio_gated_attn", "audio_cross_attn_mod")
    transformer = LTX2VideoTransformer3DModel(
        rope_type="split",
        use_prompt_embeddings=False,
        perturbed_attn=True,
        **dict.fromkeys(features, True),
    )
    sizes: dict[str, Any] = {}
    for name, head in (("video", 128), ("audio", 64)):
        sizes |= {
            f"{name}_connector_num_attention_heads": 32,
            f"{name}_connector_attention_head_dim": head,
            f"{name}_connector_num_layers": 8,
            f"{name}_gated_attn": True,
        }
    connectors = LTX2TextConnectors(
        rope_type="split", per_modality_projections=True, proj_bias=True, **sizes
    )
    vae = AutoencoderKLLTX2Video(
        block_out_channels=(256, 512, 1024, 1024),
        decoder_block_out_channels=(256, 512, 512, 1024),
        layers_per_block=(4, 6, 4, 2, 2),
        decoder_layers_per_block=(4, 6, 4, 2, 2),
        decoder_spatio_temporal_scaling=(True,) * 4,
        decoder_inject_noise=(False,) * 5,
        upsample_type=("spatiotemporal", "spatiotemporal", "temporal", "spatial"),
        upsample_residual=(False,) * 4,
        upsample_factor=(2, 2, 1, 2),
        decoder_causal=False,
        spatial_compression_ratio=32,
        temporal_compression_ratio=8,
    )
    parts = {"transformer": transformer, "connectors": connectors, "vae": vae}
    return LTX2Pipeline(**ltx2().components | parts | {"vocoder": LTX2VocoderWithBWE()})


def _tokenizer() -> CLIPTokenizer:
    """Load an arbitrary tokenizer, since memory use depends only on the sequence length."""
    return CLIPTokenizer.from_pretrained(BUILT_IN["sprites"] / "tokenizer")


MODELS: Final[Mapping[str, Callable[[], Any]]] = {
    "DEMO": build_official_pipeline,
    "Wan 2.1 1.3B": lambda: wan(num_attention_heads=12, ffn_dim=8960, num_layers=30),
    "Wan 2.1 14B": wan,
    "Wan 2.2 5B": wan_5b,
    "Wan 2.2 T2V-A14B": wan_experts,
    "Wan 2.2 I2V-A14B": wan_image_to_video,
    "LTX-Video": ltx,
    "LTX-2": ltx2,
    "LTX-2.3": ltx2_3,
}


def save(name: str, folder: Path) -> None:
    """Save one of `MODELS` in the dtypes used for inference."""
    with torch.device("meta"):
        pipeline = MODELS[name]()
    pipeline.save_config(folder)
    for part, component in pipeline.components.items():
        if isinstance(component, nn.Module):
            half = "F16" if name == "DEMO" else "BF16"
            in_float32 = part in get_spec_for_pipeline(pipeline).float32_components
            _save(component, folder / part, "F32" if in_float32 else half)
        elif component is not None:
            component.save_pretrained(folder / part)


def _save(network: Any, folder: Path, dtype: str) -> None:
    """Save a model as sparse safetensors shards. `dtype` is a safetensors dtype name."""
    name = "diffusion_pytorch_model" if isinstance(network, ModelMixin) else "model"
    network.save_config(folder) if name != "model" else network.config.save_pretrained(folder)
    files: list[dict[str, Any]] = [{}]
    size = 0
    # Save tied weights under a single key.
    for key, weight in {
        id(w): (k, w) for k, w in network.state_dict(keep_vars=True).items()
    }.values():
        if size > _MAX_SHARD_BYTES:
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
