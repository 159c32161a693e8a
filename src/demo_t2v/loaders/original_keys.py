"""Convert the state dict keys of third-party transformers to the diffusers format."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import torch
from diffusers.loaders.single_file_model import SINGLE_FILE_LOADABLE_CLASSES
from torch import nn

_EXTRA_RENAMES: Final = {
    "prompt_adaln_single": "prompt_adaln",
    "text_embedding_projection.": "connectors.",
    "aggregate_embed": "text_proj_in",
}
"""Extra key renames for LTX-2. diffusers applies them when loading a LoRA, but not when loading a
single-file checkpoint.
"""
_CONNECTOR_RENAMES: Final = {
    "text_embedding_projection.": "",
    "aggregate_embed": "text_proj_in",
    "_embeddings_connector": "_connector",
    "transformer_1d_blocks": "transformer_blocks",
    "q_norm": "norm_q",
    "k_norm": "norm_k",
}


def convert_connector_key(key: str) -> str | None:
    """Return the diffusers key of a tensor of LTX-2's text connectors, or None for other keys."""
    if not key.startswith("text_embedding_projection.") and "_embeddings_connector." not in key:
        return None
    for old, new in _CONNECTOR_RENAMES.items():
        key = key.replace(old, new)
    return key


def convert_keys(transformer: nn.Module, keys: Iterable[str]) -> dict[str, str]:
    """Map original state dict keys to diffusers keys, omitting those that diffusers discards."""
    convert = SINGLE_FILE_LOADABLE_CLASSES[type(transformer).__name__]["checkpoint_mapping_fn"]
    # The converters expect a state dict, so give each key a placeholder tensor and use that tensor
    # to find the key's new name.
    placeholders = {key: torch.empty(1, 1, 1, 1) for key in keys}
    sources = {id(tensor): key for key, tensor in placeholders.items()}
    names = {}
    for key, tensor in convert(checkpoint=dict(placeholders)).items():
        renamed = key
        for old, new in _EXTRA_RENAMES.items():
            renamed = renamed.replace(old, new)
        if id(tensor) in sources:
            names[sources[id(tensor)]] = renamed
    return names
