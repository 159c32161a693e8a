"""What one sampling loop derives from the UNet: CUDA graphs and rearranged copies of weights.

Both only save time, so a loop that loses them to another call or a lack of memory keeps its result.
A graph freezes everything except the values of its inputs and weights. The embeddings are inputs.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, Final

import torch
from torch import Tensor, nn

from demo_t2v.core import cuda_graphs
from demo_t2v.core.errors import is_out_of_memory, summarize_error
from demo_t2v.core.messages import warn_once
from demo_t2v.models.fused_kernels import find_kernels, is_compiled
from demo_t2v.models.kernel_dispatch import Kernels, activate_kernels, has_hooks
from demo_t2v.models.ops import is_attention_backend_chosen
from demo_t2v.models.weight_copies import WeightCopies, keep_copies

MIN_GRAPH_PASSES: Final = 6
"""The number of UNet passes that repays a capture."""
MAX_GRAPH_POSITIONS: Final = 1 << 17
"""The most latent positions in a pass that is captured, such as 8 clips of 16x32x32.

In a larger pass, the CPU launches kernels faster than the GPU runs them, so a graph would only take
memory.
"""
_KNOWN_PACKAGES: Final = ("demo_t2v.", "diffusers.", "peft.", "torch.")
"""The packages whose layers do the same work in every pass."""


class PreparedUNet:
    """Runs the UNet passes of one loop, from graphs if that is safe and saves time.

    Args:
        unet: The model, which may change only before a call of `inspect_model`.
        device: The device of the latents.
        passes: The number of passes in the loop.
        may_change: Whether a user's callback runs between the passes. A write to `weight.data`
            cannot be detected, so no copy of a weight is kept in that case.
    """

    def __init__(self, unet: Any, device: torch.device, passes: int, may_change: bool) -> None:
        self._unet = unet
        self._device = device
        self._is_worthwhile = passes >= MIN_GRAPH_PASSES and cuda_graphs.can_capture(device)
        self._copies: WeightCopies | None = None if may_change else {}
        self._graphs: cuda_graphs.GraphCache | None = None
        self._may_open_graphs = True
        self._state: list[Any] | None = None
        self._kernels: Kernels | None = None
        self.inspect_model()

    def inspect_model(self) -> None:
        """Drop the graphs if the model has changed since the last inspection."""
        state = describe_state(self._unet, self._device) if self._is_worthwhile else None
        if state == self._state:
            return
        self._state = state
        if self._graphs is not None:
            self._graphs.clear()
        if state is not None:
            self._kernels = find_kernels(self._unet, self._device, self._unet.dtype)

    def run(self, predict: Callable[..., Tensor], *inputs: Tensor, key: Hashable) -> Tensor:
        """Return `predict(*inputs)`, whose first input is the batch of latents (B, C, F, h, w).

        `key` identifies everything else that the result depends on, apart from the model.
        """
        suits_graph = self._state is not None and inputs[0][:, 0].numel() <= MAX_GRAPH_POSITIONS
        if suits_graph and self._may_open_graphs:
            self._may_open_graphs = False
            self._graphs = cuda_graphs.GraphCache.open(self._device)
        # The kernels do not depend on whether this call got the graphs, and so neither do results.
        with activate_kernels(self._kernels if suits_graph else None):
            if self._graphs is None:
                return predict(*inputs)
            try:
                if not suits_graph:
                    return predict(*inputs)
                with keep_copies(self._copies):
                    return self._graphs.run(predict, *inputs, key=key)
            except cuda_graphs.CaptureError:
                raise
            except RuntimeError as error:
                problem = None if is_out_of_memory(error) else summarize_error(error)
            self.release()  # after the handler, whose traceback holds the pass's tensors
            prediction = predict(*inputs)
        if problem is not None:
            warn_once(f"Continuing without CUDA graphs ({problem}).")
        return prediction

    def release(self) -> None:
        """Free the graphs and the copies. Later passes run without them."""
        graphs, self._graphs, self._copies = self._graphs, None, None
        if graphs is not None:
            graphs.close()


def describe_state(unet: Any, device: torch.device) -> list[Any] | None:
    """List what a graph of `unet` would freeze, or return None if the model must run eagerly.

    Hooks, such as those of offloading, and unknown layers must run in every step. An attention
    backend that the user chose may not support capturing, and autocast caches weights.
    """
    if is_compiled(unet) or is_attention_backend_chosen() or torch.is_autocast_enabled(device.type):
        return None
    state: list[Any] = [unet.fused_kernels]
    for module in unet.modules():
        attributes = vars(module)
        is_known = type(module).__module__.startswith(_KNOWN_PACKAGES)
        if not is_known or has_hooks(module) or attributes.get("backend"):
            return None
        if module.training and isinstance(module, nn.Dropout) and module.p:
            return None
        state.append((id(module), type(module), attributes.get("padding_mode")))
        for weight in module._parameters.values():
            if weight is None:
                continue
            if type(weight) is not nn.Parameter or weight.device != device:
                return None
            state.append((weight.data_ptr(), weight.dtype, weight.shape, weight.stride()))
        if "scaling" in attributes:
            state.append(_describe_lora_layer(module))
    return state


def _describe_lora_layer(layer: Any) -> tuple[Any, ...]:
    active, merged = list(layer.active_adapters), list(layer.merged_adapters)
    return dict(layer.scaling), active, merged, layer.disable_adapters
