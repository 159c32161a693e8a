"""Scale a loaded LoRA block by block."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import nn


def expand_block_weights(unet: nn.Module, weights: Any) -> Any:
    """Convert the per-block weights of a LoRA to weights keyed by a part of the layer name.

    As in diffusers, `down` and `up` accept a number or a dict such as `{"block_0": 0.5}`, and a
    block accepts a number or a list with one number per layer. `weights` is returned unchanged if
    it is not a dict.

    Raises:
        ValueError: If a key matches no layer, or a list has the wrong length.
    """
    if not isinstance(weights, Mapping):
        return weights
    modules = dict(unet.named_modules())
    expanded: dict[str, float] = {}
    for key, value in weights.items():
        if key in ("down", "up"):
            indices = range(len(modules[f"{key}_blocks"]))
            blocks = {f"block_{index}": f"{key}_blocks.{index}" for index in indices}
            by_block = value if isinstance(value, Mapping) else dict.fromkeys(blocks, value)
            for block, weight in by_block.items():
                if block not in blocks:
                    raise ValueError(f"`{key}` has no `{block}`. Use one of: {', '.join(blocks)}.")
                expanded |= _expand_layer_weights(blocks[block], modules[blocks[block]], weight)
        elif key == "mid":
            expanded |= _expand_layer_weights("mid_block", modules["mid_block"], value)
        elif any(key in name for name in modules):
            expanded[key] = value
        else:
            raise ValueError(f"The UNet has no layer named `{key}`. Use `down`, `mid` or `up`.")
    expanded.setdefault("", 1.0)  # diffusers uses the first key that occurs in a layer's name
    return expanded


def _expand_layer_weights(name: str, block: Any, weight: Any) -> dict[str, float]:
    weights = weight if isinstance(weight, list) else [weight]
    if len(weights) == 1:
        return {f"{name}.": weights[0]}
    if len(weights) != len(block.resnets):
        raise ValueError(
            f"Expected one LoRA weight for each of the {len(block.resnets)} layers of {name}, but "
            f"got {len(weights)}."
        )
    return {
        f"{name}.{kind}.{index}.": value
        for kind, _ in block.named_children()
        if not kind.endswith("samplers")
        for index, value in enumerate(weights)
    }
