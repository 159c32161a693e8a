"""A tiny LTX-2 with random weights, and the classes, rates and file layout of the real models."""

import shutil
from pathlib import Path
from typing import Any

import torch
from diffusers import (
    AutoencoderKLLTX2Audio,
    AutoencoderKLLTX2Video,
    FlowMatchEulerDiscreteScheduler,
    LTX2Pipeline,
    LTX2VideoTransformer3DModel,
)
from diffusers.pipelines.ltx2 import LTX2TextConnectors, LTX2Vocoder
from transformers import Gemma3Config, Gemma3ForConditionalGeneration, GemmaTokenizer


def _gemma_components() -> dict[str, Any]:
    """Create a Gemma 3 text encoder and a tokenizer with one token per character."""
    tokens = ["<pad>", "<eos>", "<bos>", "<unk>", "<mask>", *"\u2581abcdefghijklmnopqrstuvwxyz,."]
    vocabulary = {token: index for index, token in enumerate(tokens)}
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
    sizes["num_attention_heads"] = 1
    config = Gemma3Config(
        text_config=sizes | {"vocab_size": len(tokens), "num_key_value_heads": 1, "head_dim": 8},
        vision_config=sizes | {"image_size": 16, "patch_size": 8},
        mm_tokens_per_image=4,
    )
    return {
        "tokenizer": GemmaTokenizer(vocab=vocabulary, merges=[], add_bos_token=True),
        "text_encoder": Gemma3ForConditionalGeneration(config).eval(),
    }


def ltx2_scheduler(distilled: bool = False) -> FlowMatchEulerDiscreteScheduler:
    """Create the scheduler that the diffusers conversion script writes."""
    return FlowMatchEulerDiscreteScheduler(
        use_dynamic_shifting=not distilled,
        shift_terminal=None if distilled else 0.1,
        base_shift=0.95,
        max_shift=2.05,
        base_image_seq_len=1024,
        max_image_seq_len=4096,
    )


def ltx2_components(version: str = "2.0") -> dict[str, Any]:
    """Create `LTX2Pipeline` components with the architecture of LTX "2.0", "2.3" or "2.5"."""
    torch.manual_seed(0)
    newer = version != "2.0"
    connector = {
        "num_attention_heads": 2,
        "attention_head_dim": 8,
        "num_layers": 1,
        "num_learnable_registers": 4,
    }
    features = ("gated_attn", "cross_attn_mod", "audio_gated_attn", "audio_cross_attn_mod")
    stream = {
        "in_channels": 4,
        "out_channels": 4,
        "num_attention_heads": 2,
        "attention_head_dim": 8,
        "cross_attention_dim": 16,
    }
    networks = {
        "connectors": LTX2TextConnectors(
            caption_channels=16,
            text_proj_in_factor=2,
            rope_type="split",
            per_modality_projections=newer,
            video_hidden_dim=16,
            audio_hidden_dim=16,
            **{f"video_connector_{name}": value for name, value in connector.items()},
            **{f"audio_connector_{name}": value for name, value in connector.items()},
        ),
        "transformer": LTX2VideoTransformer3DModel(
            num_layers=2,
            caption_channels=16,
            rope_type="split",
            use_prompt_embeddings=not newer,
            perturbed_attn=newer,
            ff_bias=version != "2.5",
            use_prompt_adaln_single=version != "2.5",
            **stream,
            **{f"audio_{name}": value for name, value in stream.items()},
            **dict.fromkeys(features, newer),
        ),
        "vae": AutoencoderKLLTX2Video(
            latent_channels=4,
            block_out_channels=(16,) * 4,
            decoder_block_out_channels=(16, 32, 64),
            layers_per_block=(1,) * 5,
            decoder_layers_per_block=(1,) * 4,
            spatial_compression_ratio=32,
            temporal_compression_ratio=8,
        ),
        "audio_vae": AutoencoderKLLTX2Audio(
            base_channels=4, ch_mult=(1,), num_res_blocks=1, latent_channels=2, mel_bins=8
        ),
        "vocoder": LTX2Vocoder(  # 240 samples per mel frame, as in the real model
            in_channels=16, hidden_channels=32, resnet_kernel_sizes=[3], resnet_dilations=[[1]]
        ),
    }
    networks = {name: network.eval() for name, network in networks.items()}
    return networks | _gemma_components() | {"scheduler": ltx2_scheduler()}


def save_ltx2(folder: Path, version: str = "2.0", distilled: bool = False) -> Path:
    """Save a tiny LTX-2 with the files that the real repositories have but never load.

    Lightricks/LTX-2 has a latent upsampler and a second copy of the text encoder's weights.
    """
    components = ltx2_components(version) | {"scheduler": ltx2_scheduler(distilled)}
    LTX2Pipeline(**components).save_pretrained(folder)
    shutil.copytree(folder / "vae", folder / "latent_upsampler")
    encoder = folder / "text_encoder"
    shutil.copy(encoder / "model.safetensors", encoder / "diffusion_pytorch_model.safetensors")
    return folder
