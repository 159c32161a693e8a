"""Convert OpenCLIP checkpoints and the OpenCLIP tokenizer to and from transformers' CLIP.

The key mappings cover `open_clip_pytorch_model.bin` (text and image towers) and
`motion_encoder.pth` (text tower). OpenCLIP fuses each layer's query, key and value into one tensor
and stores its projections transposed.
"""

from __future__ import annotations

import gzip
import math
import re
from collections.abc import Mapping
from typing import Any, Final

import torch
from torch import Tensor
from transformers import CLIPConfig, CLIPModel, CLIPTextConfig, CLIPTextModel

from demo_t2v.core.base_paths import ASSETS_FOLDER
from demo_t2v.models.state_dicts import StateDictError, check_state_dict, get_shapes
from demo_t2v.models.tokenizer import OpenCLIPTokenizer, build_clip_vocabulary

# Rules that turn transformers keys into OpenCLIP keys, applied in order.
_RULES: Final = (
    (r"^text_model\.", ""),
    (r"^text_projection\.weight$", "text_projection"),
    (r"^visual_projection\.weight$", "visual.proj"),
    (r"^vision_model\.", "visual."),
    (r"\bpre_layrnorm\b", "ln_pre"),
    (r"\bpost_layernorm\b", "ln_post"),
    (r"\bfinal_layer_norm\b", "ln_final"),
    (r"\bembeddings\.patch_embedding\b", "conv1"),
    (r"\bembeddings\.position_embedding\.weight$", "positional_embedding"),
    (r"\bembeddings\.", ""),
    (r"\bencoder\.layers\.", "transformer.resblocks."),
    (r"\bself_attn\.[qkv]_proj\.", "attn.in_proj_"),
    (r"\bself_attn\.", "attn."),
    (r"\blayer_norm([12])\b", r"ln_\1"),
    (r"\bmlp\.fc1\b", "mlp.c_fc"),
    (r"\bmlp\.fc2\b", "mlp.c_proj"),
)
_BUFFERS: Final = frozenset({"attn_mask"})  # a constant stored by older checkpoints
HEAD: Final = frozenset({"text_projection", "logit_scale"})
"""The tensors of OpenCLIP's text tower that have no counterpart in the transformers text encoder.
"""

_TRANSPOSED: Final = ("text_projection.weight", "visual_projection.weight")

_BYTE_PAIRS: Final = ASSETS_FOLDER / "openclip/bpe_simple_vocab_16e6.txt.gz"
_MERGES: Final = 49_152 - 256 - 2  # CLIP uses only this many of the file's merges


def build_openclip_tokenizer() -> OpenCLIPTokenizer:
    """Build OpenCLIP's tokenizer (`clip/simple_tokenizer.py` in github.com/openai/CLIP).

    The tokenizer has no padding token, because OpenCLIP pads with ID 0, which is also the ID of
    `!`.
    """
    with gzip.open(_BYTE_PAIRS, "rt", encoding="utf-8") as file:
        lines = file.read().split("\n")[1 : _MERGES + 1]
    merges = [tuple(line.split()) for line in lines]
    vocabulary = build_clip_vocabulary(merges, "<start_of_text>", "<end_of_text>")
    return OpenCLIPTokenizer(vocabulary, merges, model_max_length=77)


def build_text_encoder_from_state_dict(state: Mapping[str, Tensor]) -> CLIPTextModel:
    """Build an untrained text encoder that matches a state dict, assuming 64 channels per head.

    This is the head size of ViT-H-14's text tower.

    Raises StateDictError if the tensors belong to another model.
    """
    return CLIPTextModel(CLIPTextConfig(**_infer_text_config(state)))


def build_clip_from_state_dict(state: Mapping[str, Tensor]) -> CLIPModel:
    """Build an untrained CLIP model that matches a state dict.

    The image tower is assumed to have 80 channels per attention head, as in ViT-H-14.

    Raises StateDictError if the tensors belong to another model.
    """
    text = _infer_text_config(state)
    names = ("visual.conv1.weight", "visual.positional_embedding", "text_projection")
    patches, positions, projection = _get_required_shapes(state, names)
    vision = _infer_tower_config("visual.", state, patches[0], heads=patches[0] // 80)
    image_size = patches[2] * math.isqrt(positions[0] - 1)
    vision |= {"image_size": image_size, "patch_size": patches[2]}
    return CLIPModel(
        CLIPConfig(text_config=text, vision_config=vision, projection_dim=projection[1])
    )


def _infer_text_config(state: Mapping[str, Tensor]) -> dict[str, Any]:
    embedding, positions = _get_required_shapes(
        state, ("token_embedding.weight", "positional_embedding")
    )
    tokens, width = embedding
    special_tokens = {"bos_token_id": tokens - 2, "eos_token_id": tokens - 1, "pad_token_id": 0}
    sizes = {"vocab_size": tokens, "max_position_embeddings": positions[0]}
    return _infer_tower_config("", state, width, heads=width // 64) | sizes | special_tokens


def _infer_tower_config(
    prefix: str, state: Mapping[str, Tensor], width: int, heads: int
) -> dict[str, Any]:
    layer = re.compile(re.escape(f"{prefix}transformer.resblocks.") + r"(\d+)\.")
    found = [int(match[1]) for match in map(layer.match, state) if match]
    (hidden,) = _get_required_shapes(state, (f"{prefix}transformer.resblocks.0.mlp.c_fc.bias",))
    return {
        "hidden_size": width,
        "intermediate_size": hidden[0],
        "num_hidden_layers": max(found) + 1,
        "num_attention_heads": max(1, heads),
        "hidden_act": "gelu",
    }


def _get_required_shapes(state: Mapping[str, Tensor], names: tuple[str, ...]) -> list[torch.Size]:
    missing = [name for name in names if name not in state]
    if missing:
        raise StateDictError(
            f"The file is not an OpenCLIP checkpoint. Missing keys: {', '.join(missing)}."
        )
    return [state[name].shape for name in names]


def convert_text_from_openclip(
    state: Mapping[str, Tensor], encoder: CLIPTextModel
) -> dict[str, Tensor]:
    """Rename the keys of an OpenCLIP text tower to match `encoder`.

    `encoder` may be on the meta device. The text projection and the image tower are dropped. Raises
    StateDictError if a tensor is missing, unexpected or has the wrong shape.
    """
    # diffusers' convert_open_clip_checkpoint is not used because it has no inverse, ignores the
    # image tower and skips unknown keys.
    return _convert_from_openclip(extract_text_tower(state), encoder.state_dict())


def extract_text_tower(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the text tower's weights from an OpenCLIP state dict, excluding `HEAD`."""
    return {
        name: tensor
        for name, tensor in state.items()
        if name not in _BUFFERS | HEAD and not name.startswith("visual.")
    }


def convert_clip_from_openclip(state: Mapping[str, Tensor], model: CLIPModel) -> dict[str, Tensor]:
    """Rename the keys of both OpenCLIP towers to match `model`, which may be on the meta device.

    Raises StateDictError if a tensor is missing, unexpected or has the wrong shape.
    """
    towers = {name: tensor for name, tensor in state.items() if name not in _BUFFERS}
    return _convert_from_openclip(towers, model.state_dict())


def _convert_from_openclip(
    state: Mapping[str, Tensor], target: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    with torch.device("meta"):
        expected = convert_to_openclip({name: torch.empty(w.shape) for name, w in target.items()})
    check_state_dict(state, get_shapes(expected))
    converted = {}
    for name in target:
        tensor = state[_to_openclip_name(name)]
        index = _get_qkv_index(name)
        if index is not None:
            tensor = tensor.chunk(3)[index]
        converted[name] = tensor.T if name in _TRANSPOSED else tensor
    return converted


def convert_to_openclip(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Convert the state dict of a transformers text encoder or CLIP model to OpenCLIP keys."""
    converted: dict[str, Tensor] = {}
    qkv_parts: dict[str, dict[int, Tensor]] = {}
    for name, tensor in state.items():
        index = _get_qkv_index(name)
        if index is None:
            converted[_to_openclip_name(name)] = tensor.T if name in _TRANSPOSED else tensor
        else:
            qkv_parts.setdefault(_to_openclip_name(name), {})[index] = tensor
    joined = {name: torch.cat([qkv[n] for n in range(3)]) for name, qkv in qkv_parts.items()}
    return converted | joined


def _to_openclip_name(name: str) -> str:
    for pattern, replacement in _RULES:
        name = re.sub(pattern, replacement, name)
    return name


def _get_qkv_index(name: str) -> int | None:
    """Return a weight's index in OpenCLIP's fused QKV tensor, or None for non-QKV weights."""
    found = re.search(r"\bself_attn\.([qkv])_proj\.", name)
    return "qkv".index(found[1]) if found else None
