"""Identify a DEMO model by its values, however its files store them."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any, Final

from torch import nn
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from demo_t2v.weights.loading import load_pipeline_folder
from demo_t2v.weights.model import ModelInfo

_METADATA: Final = ("architectures", "dtype", "torch_dtype", "transformers_version")


def compute_content_hash(model: ModelInfo) -> str:
    """Load a DEMO model on the CPU in float32, and hash its weights and configs.

    Unlike the fingerprint, the result does not depend on sharding, on the stored dtype of equal
    values, or on whether a config lists its defaults. Raises ModelError if loading fails.
    """
    pipeline = load_pipeline_folder(
        model.folder, model.base, model.pipeline_class_name, "cpu", "float32", "none", ()
    )
    own = model.defaults
    defaults = [own.steps, own.guidance, own.guidance_interval, own.negative_prompt]
    digest = hashlib.sha256(json.dumps(defaults).encode())
    for name, component in sorted(pipeline.components.items()):
        if component is None:
            continue
        description = [name, type(component).__name__, _read_settings(component)]
        digest.update(json.dumps(description, sort_keys=True).encode())
        if isinstance(component, nn.Module):
            for _, tensor in sorted(component.state_dict().items()):
                digest.update(tensor.contiguous().numpy().data)
    return digest.hexdigest()[:16]


def _read_settings(component: Any) -> object:
    """Return a component's settings without paths, library versions and the stored dtype."""
    if isinstance(component, PreTrainedTokenizerBase):
        return component.get_vocab(), component.pad_token_id, component.model_max_length
    is_text_encoder = isinstance(component, PreTrainedModel)
    config: Mapping[str, Any] = component.config.to_dict() if is_text_encoder else component.config
    return {k: v for k, v in config.items() if not k.startswith("_") and k not in _METADATA}
