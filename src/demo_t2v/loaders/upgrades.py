"""Upgrade the base model records of earlier releases in memory.

Before 0.6, LoRAs and motion tokens recorded no base model. A LoRA's is inferred from its tensor
shapes, and a token's from its empty-prompt embedding. In 0.6, `tiny` had other weights. Up to
0.30, `toys` had the second name `toys-fast`, which manifests and training configs stored as typed.
"""

from __future__ import annotations

import json
import math
import re
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from demo_t2v.core.weight_files import read_safetensors_header
from demo_t2v.loaders.built_in import BUILT_IN, DEFAULT_MODEL, FORMER_DEFAULT_MODEL, is_local_model
from demo_t2v.loaders.weight_variants import list_component_weight_files

MIN_COSINE: Final = 0.99
"""Minimum cosine similarity at which two empty-prompt embeddings are considered to come from the
same model. The margin allows for bfloat16 rounding.
"""
# `tiny` is omitted: it has the same shapes as `toys`, but all files without a recorded base predate
# it. `sprites-base` is tried before `sprites` because its layers are a subset of those in
# `sprites`.
_LEGACY_LORA_BASES: Final = ("toys", "sprites-base", "sprites")
_LEGACY_TOKEN_BASES: Final = ("toys", "sprites")
_TOYS_FINGERPRINT: Final = "5be8925307d78e3c"
_LORA_KEY: Final = re.compile(r"(?P<layer>.+)\.lora[._](?P<matrix>A|B|down|up)\.weight")
_UNET_PREFIX: Final = re.compile(r"^((unet\.)?base_model\.model\.|lora_unet_)")


def upgrade_base(name: str | None, file: Path | None = None) -> str | None:
    """Return today's name of a recorded base, or the base inferred from `file` if there is none."""
    if name is not None or file is None:
        renamed = {DEFAULT_MODEL: FORMER_DEFAULT_MODEL, "tiny-0.7": DEFAULT_MODEL}
        return None if name is None else renamed.get(name, name)
    header, data_offset = read_safetensors_header(file)
    if "null_state" in header:
        return _infer_token_base(file, header["null_state"], data_offset)
    return _infer_lora_base(header)


def upgrade_model_name(name: str, fingerprint: str | None = None) -> str:
    """Return today's name of a stored model name, which may also belong to a local folder.

    The `fingerprint` of the weights tells the two apart. Without it, a local model has priority.
    """
    if name != "toys-fast":
        return name
    was_built_in = fingerprint == _TOYS_FINGERPRINT if fingerprint else not is_local_model(name)
    return "toys" if was_built_in else name


def read_layer_shapes(model: str) -> dict[str, list[int]]:
    """Return a built-in model's weight shapes, keyed by kohya-style layer names."""
    shapes = {}
    for component in ("unet", "content_encoder", "motion_encoder"):
        for file in list_component_weight_files(BUILT_IN[model.removesuffix("-fast")] / component):
            for key, entry in read_safetensors_header(file)[0].items():
                if key.endswith(".weight"):
                    layer = key.removeprefix("text_model.").removesuffix(".weight")
                    shapes[f"{component}.{layer}".replace(".", "_")] = entry["shape"]
    return shapes


def _infer_lora_base(header: Mapping[str, Any]) -> str | None:
    """Infer the base model of a LoRA that does not record one, by comparing layer shapes."""
    matrices = [
        (_UNET_PREFIX.sub("unet.", match["layer"]).replace(".", "_"), match["matrix"], entry)
        for key, entry in header.items()
        if (match := _LORA_KEY.fullmatch(key))
    ]

    def fits(weight: list[int] | None, matrix: str, shape: list[int]) -> bool:
        if weight is None:
            return False
        return shape[1:] == weight[1:] if matrix in ("A", "down") else shape[0] == weight[0]

    if not matrices:
        return None
    for model in _LEGACY_LORA_BASES:
        weights = read_layer_shapes(model)
        if all(fits(weights.get(layer), which, entry["shape"]) for layer, which, entry in matrices):
            return model
    return None


def _infer_token_base(file: Path, entry: Mapping[str, Any], data_offset: int) -> str | None:
    """Infer the base model of a motion token that does not record one, from its `null_state`."""
    for model in _LEGACY_TOKEN_BASES:
        reference = read_empty_prompt_embedding(model)
        if entry["dtype"] != "F32" or entry["shape"] != [len(reference)]:
            continue
        with file.open("rb") as stream:
            stream.seek(data_offset + entry["data_offsets"][0])
            state = struct.unpack(f"<{len(reference)}f", stream.read(4 * len(reference)))
        dot = sum(a * b for a, b in zip(state, reference, strict=True))
        if dot > MIN_COSINE * math.hypot(*state) * math.hypot(*reference):
            return model
    return None


def read_empty_prompt_embedding(model: str) -> list[float]:
    """Return the stored empty-prompt embedding of the built-in model `toys` or `sprites`.

    The embedding was precomputed with `motion_tokens.encode_empty_prompt`.
    """
    file = BUILT_IN[model].parent / "null_state.json"
    state: list[float] = json.loads(file.read_text(encoding="utf-8"))
    return state
