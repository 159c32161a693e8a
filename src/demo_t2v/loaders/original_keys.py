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
