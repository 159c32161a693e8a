"""Writes LoRAs and single-file transformers with the key layouts of published files."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import gguf
import torch
from safetensors.torch import save_file
from torch import Tensor, nn

_WAN_NAMES = {
    r"condition_embedder\.(text|time)_embedder\.linear_1": r"\1_embedding.0",
    r"condition_embedder\.(text|time)_embedder\.linear_2": r"\1_embedding.2",
    r"condition_embedder\.time_proj": "time_projection.1",
    "attn1": "self_attn",
    "attn2": "cross_attn",
    r"to_out\.0": "o",
    r"to_([qkv])": r"\1",
    r"ffn\.net\.0\.proj": "ffn.0",
    r"ffn\.net\.2": "ffn.2",
    "norm2": "norm3",
    "^scale_shift_table": "head.modulation",
    "scale_shift_table": "modulation",
    "proj_out": "head.head",
}
_LTX_NAMES = {
    "proj_in": "patchify_proj",
    "time_embed(?=\\.)": "adaln_single",
    "prompt_adaln": "prompt_adaln_single",
    "av_cross_attn_(video|audio)_scale_shift": r"av_ca_\1_scale_shift_adaln_single",
    "av_cross_attn_(?:video|audio)_(a2v|v2a)_gate": r"av_ca_\1_gate_adaln_single",
    "(video|audio)_a2v_cross_attn_scale_shift_table": r"scale_shift_table_a2v_ca_\1",
    "norm_([qk])": r"\1_norm",
}
Lora = dict[str, tuple[Tensor, Tensor]]
"""The down and up matrices of each layer, by diffusers name."""
RANK = 4


def original_name(transformer: nn.Module, name: str) -> str:
    """Convert a diffusers key or layer name to the name in the authors' code."""
    for pattern, new in (_WAN_NAMES if "Wan" in type(transformer).__name__ else _LTX_NAMES).items():
        name = re.sub(pattern, new, name)
    return name


def original_weights(transformer: nn.Module, prefix: str = "") -> dict[str, Tensor]:
    state = transformer.state_dict()
    return {prefix + original_name(transformer, key): value for key, value in state.items()}


def is_block_matrix(key: str, tensor: Tensor) -> bool:
    return "blocks." in key and key.endswith(".weight") and tensor.ndim == 2


def save_gguf(file: Path, weights: Mapping[str, Tensor], other_type: str = "F32") -> Path:
    """Save the block matrices as Q8_0 (or BF16 if too narrow), and the rest as `other_type`."""
    writer = gguf.GGUFWriter(file, "wan")
    for key, tensor in weights.items():
        name = other_type
        if is_block_matrix(key, tensor):
            name = "BF16" if tensor.shape[1] % 32 else "Q8_0"
        kind = gguf.GGMLQuantizationType[name]
        writer.add_tensor(key, gguf.quantize(tensor.numpy(), kind), raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return file


def quantize_fp8(
    weights: Mapping[str, Tensor], scale_name: str | None
) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return the tensors of an fp8 file in ComfyUI's format, and the weights that they encode."""
    stored, decoded = dict(weights), dict(weights)
    for key, tensor in weights.items():
        if is_block_matrix(key, tensor):
            scale = tensor.abs().max() / 448 if scale_name else torch.tensor(1.0)
            stored[key] = (tensor / scale).to(torch.float8_e4m3fn)
            decoded[key] = stored[key].float() * scale
            if scale_name:
                stored[key.removesuffix("weight") + scale_name] = scale
                stored[key.removesuffix("weight") + "scale_input"] = torch.tensor(1.0)
    if scale_name:
        stored["scaled_fp8"] = torch.zeros(2, dtype=torch.float8_e4m3fn)
    return stored, decoded


def random_lora(network: nn.Module, seed: int = 0, pattern: str = r"blocks\.") -> Lora:
    """Create a LoRA for the linear layers whose names match `pattern`."""
    generator = torch.Generator().manual_seed(seed)
    return {
        name: (
            torch.randn(RANK, layer.in_features, generator=generator) / 4,
            torch.randn(layer.out_features, RANK, generator=generator) / 4,
        )
        for name, layer in network.named_modules()
        if isinstance(layer, nn.Linear) and re.search(pattern, name)
    }


def lora_tensors(
    transformer: nn.Module, lora: Lora, layout: str = "comfy", alpha: float | None = None
) -> dict[str, Tensor]:
    """Name the matrices of a LoRA as the tool `layout` does."""
    tensors = {}
    for name, matrices in lora.items():
        original = original_name(transformer, name)
        layer, *parts = {
            "diffusers": (f"transformer.{name}", "lora_A", "lora_B"),
            "peft": (f"base_model.model.{name}", "lora_A", "lora_B"),
            "comfy": (f"diffusion_model.{original}", "lora_A", "lora_B"),
            "lightx2v": (f"diffusion_model.{original}", "lora_down", "lora_up"),
            "kohya": (f"lora_unet_{original.replace('.', '_')}", "lora_down", "lora_up"),
            "onetrainer": (f"lora_transformer_{name.replace('.', '_')}", "lora_down", "lora_up"),
            "compiled": (f"transformer._orig_mod.{name}", "lora_A", "lora_B"),
            "diffsynth": (original, "lora_A.default", "lora_B.default"),
        }[layout]
        for part, matrix in zip(parts, matrices, strict=True):
            tensors[f"{layer}.{part}.weight"] = matrix
        if alpha is not None:
            tensors[f"{layer}.alpha"] = torch.tensor(alpha)
    return tensors


def save_lora(file: Path, transformer: nn.Module, seed: int = 0, **options: Any) -> str:
    file.parent.mkdir(parents=True, exist_ok=True)
    save_file(lora_tensors(transformer, random_lora(transformer, seed), **options), file)
    return str(file)
