"""Tiny Wan and LTX-Video components with random weights."""

from typing import Any

import torch
from diffusers import (
    AutoencoderKLLTXVideo,
    AutoencoderKLWan,
    FlowMatchEulerDiscreteScheduler,
    LTXVideoTransformer3DModel,
    WanTransformer3DModel,
)
from transformers import (
    CLIPImageProcessor,
    CLIPTokenizer,
    CLIPVisionConfig,
    CLIPVisionModel,
    UMT5Config,
    UMT5EncoderModel,
)

from demo_t2v.loaders.built_in import BUILT_IN


def _text_components() -> dict[str, Any]:
    tokenizer = CLIPTokenizer.from_pretrained(BUILT_IN["sprites"] / "tokenizer")
    sizes = {"d_model": 16, "d_ff": 16, "d_kv": 8, "num_heads": 2, "num_layers": 1}
    encoder = UMT5EncoderModel(UMT5Config(vocab_size=len(tokenizer), **sizes))
    return {"tokenizer": tokenizer, "text_encoder": encoder.eval()}


def wan_transformer(**options: Any) -> WanTransformer3DModel:
    sizes = {
        "num_attention_heads": 2,
        "attention_head_dim": 12,
        "in_channels": 4,
        "out_channels": 4,
        "text_dim": 16,
        "freq_dim": 16,
        "ffn_dim": 16,
        "num_layers": 2,
        "rope_max_seq_len": 32,
    }
    return WanTransformer3DModel(**sizes | options).eval()


def wan_components() -> dict[str, Any]:
    """Create `WanPipeline` components with a minimum size of 16x16 and 4x temporal compression."""
    torch.manual_seed(0)
    vae = AutoencoderKLWan(
        base_dim=3,
        z_dim=4,
        dim_mult=[1, 1, 1, 1],
        num_res_blocks=1,
        latents_mean=[0.0] * 4,
        latents_std=[1.0] * 4,
    )
    scheduler = FlowMatchEulerDiscreteScheduler(shift=3.0)
    return _text_components() | {
        "vae": vae.eval(),
        "transformer": wan_transformer(),
        "scheduler": scheduler,
    }


def wan_image_components(version: str) -> dict[str, Any]:
    """Create `WanImageToVideoPipeline` components for Wan "2.1", "2.2" or "TI2V-5B"."""
    parts = wan_components()
    if version == "TI2V-5B":
        return parts | {"expand_timesteps": True}
    # The image latents and a four-channel mask are concatenated with the noisy latents.
    if version == "2.2":
        transformers = {
            name: wan_transformer(in_channels=12) for name in ("transformer", "transformer_2")
        }
        return parts | transformers | {"boundary_ratio": 0.9}
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    vision = CLIPVisionConfig(**sizes, num_hidden_layers=2, image_size=32, patch_size=16)
    return parts | {
        "transformer": wan_transformer(in_channels=12, image_dim=16, added_kv_proj_dim=24),
        "image_encoder": CLIPVisionModel(vision).eval(),
        "image_processor": CLIPImageProcessor(size=32, crop_size=32),
    }


def ltx_components() -> dict[str, Any]:
    """Create `LTXPipeline` components with a minimum size of 32x32 and 8x temporal compression."""
    torch.manual_seed(0)
    vae = AutoencoderKLLTXVideo(
        latent_channels=8,
        block_out_channels=(8, 8, 8, 8),
        decoder_block_out_channels=(8, 8, 8, 8),
        layers_per_block=(1, 1, 1, 1, 1),
        decoder_layers_per_block=(1, 1, 1, 1, 1),
        timestep_conditioning=True,
    )
    transformer = LTXVideoTransformer3DModel(
        in_channels=8,
        out_channels=8,
        num_attention_heads=2,
        attention_head_dim=8,
        cross_attention_dim=16,
        caption_channels=16,
        num_layers=2,
    )
    scheduler = FlowMatchEulerDiscreteScheduler()
    return _text_components() | {
        "vae": vae.eval(),
        "transformer": transformer.eval(),
        "scheduler": scheduler,
    }


def follow_authors(kind: Any) -> Any:
    """Give a diffusers class the text mask, image compression and shift of the authors' code."""
    if not kind.__name__.startswith("LTX"):
        return kind
    from diffusers import LTXConditionPipeline

    from demo_t2v.backbones.ltx import compress_image

    def call(self: Any, *args: Any, **options: Any) -> Any:
        if kind.__name__.startswith("LTX2"):
            from demo_t2v.backbones.ltx2 import OFFICIAL_FLOW_SHIFT  # needs a newer diffusers

            fixed = {"use_dynamic_shifting": False, "shift": OFFICIAL_FLOW_SHIFT}
            self.scheduler = self.scheduler.from_config(self.scheduler.config, **fixed)
        elif "image" in options:
            options["image"] = compress_image(options["image"], options["height"], options["width"])
        return kind.__call__(self, *args, **options)

    methods = {
        "__call__": call,
        "_get_t5_prompt_embeds": LTXConditionPipeline._get_t5_prompt_embeds,
    }
    return type(kind.__name__, (kind,), methods)
