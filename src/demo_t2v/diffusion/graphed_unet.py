"""Replay the UNet passes of one sampling loop as CUDA graphs.

A graph freezes everything except the values in its inputs and weights. The graphs therefore last
only for one loop, and are dropped if a step callback changes the model.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, Final

import torch
from torch import Tensor, nn

from demo_t2v.core.cuda_graphs import MAX_GRAPH_POSITIONS, GraphCache
from demo_t2v.models.kernel_dispatch import has_hooks
from demo_t2v.models.ops import is_attention_backend_chosen

MIN_GRAPH_PASSES: Final = 6
"""The number of UNet passes that repays a capture."""
_KNOWN_PACKAGES: Final = ("demo_t2v.", "diffusers.", "peft.", "torch.")
"""The packages whose layers do the same work in every pass."""


class GraphedUNet:
    """Runs UNet passes from graphs if that is safe and saves time, and eagerly otherwise."""

    def __init__(self, unet: nn.Module, device: torch.device) -> None:
        self._unet = unet
        self._cache = GraphCache(device)
        self._state: list[Any] | None = None

    def run(self, predict: Callable[..., Tensor], *inputs: Tensor, key: Hashable) -> Tensor:
        """Return `predict(*inputs)`, whose first input is the batch of latents (B, C, F, h, w)."""
        if inputs[0][:, 0].numel() > MAX_GRAPH_POSITIONS:
            return predict(*inputs)
        state = describe_state(self._unet, self._cache.device)
        if state != self._state:
            self._cache.release()
            self._state = state
        return predict(*inputs) if state is None else self._cache.run(predict, *inputs, key=key)

    def release(self) -> None:
        """Free the graphs and their memory."""
        self._cache.release()


def describe_state(unet: nn.Module, device: torch.device) -> list[Any] | None:
    """List what a graph of `unet` would freeze, or return None if the model must run eagerly.

    Hooks, such as those of offloading, and unknown layers must run in every step. An attention
    backend that the user chose may not support capturing.
    """
    if is_attention_backend_chosen():
        return None
    state: list[Any] = [unet.fused_kernels]
    for module in unet.modules():
        attributes = vars(module)
        is_known = type(module).__module__.startswith(_KNOWN_PACKAGES)
        if not is_known or has_hooks(module) or attributes.get("backend"):
            return None
        if module.training and isinstance(module, nn.Dropout) and module.p:
            return None
        for weight in module._parameters.values():
            if weight is None:
                continue
            if type(weight) is not nn.Parameter or weight.device != device:
                return None
            state.append(weight.data_ptr())
        if "scaling" in attributes:
            state.append(_describe_lora_layer(module))
    return state


def _describe_lora_layer(layer: Any) -> tuple[Any, ...]:
    active, merged = list(layer.active_adapters), list(layer.merged_adapters)
    return dict(layer.scaling), active, merged, layer.disable_adapters
