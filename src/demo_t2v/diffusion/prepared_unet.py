"""What one sampling loop derives from the UNet: rearranged copies of weights, and CUDA graphs.

Both only save time, so a loop that loses them to another call or a lack of memory keeps its result.
A graph freezes everything except the values of its inputs and weights. The embeddings are inputs.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import torch
from accelerate.hooks import CpuOffload
from torch import Tensor, nn

from demo_t2v.core import cuda_graphs
from demo_t2v.core.devices import free_memory, get_free_memory
from demo_t2v.core.errors import is_out_of_memory, summarize_error
from demo_t2v.core.messages import warn_once
from demo_t2v.models.fused_kernels import find_kernels, is_compiled
from demo_t2v.models.kernel_dispatch import Kernels, activate_kernels, has_hooks
from demo_t2v.models.ops import is_attention_backend_chosen
from demo_t2v.models.weight_copies import WeightCopies, count_copied_bytes, keep_copies

MIN_GRAPH_PASSES: Final = 6
"""The number of UNet passes that repays a capture."""
MAX_GRAPH_POSITIONS: Final = 1 << 17
"""The most latent positions in a pass that is captured, such as 8 clips of 16x32x32.

In a larger pass, the CPU launches kernels faster than the GPU runs them, so a graph would only take
memory.
"""
_MAX_ACTIVATIONS: Final = 48
"""A bound on the values that a pass holds per latent position and channel of the first level."""
_KNOWN_PACKAGES: Final = ("demo_t2v.", "diffusers.", "peft.", "torch.")
"""The packages whose layers do the same work in every pass."""


@dataclass(frozen=True)
class _PassPlan:
    """How one pass runs. None means PyTorch's kernels, no kept copies and no graph."""

    kernels: Kernels | None
    copies: WeightCopies | None
    graphs: cuda_graphs.GraphCache | None


@dataclass
class PreparedUNet:
    """Runs the UNet passes of one loop. Call `release` afterward."""

    unet: Any
    """The model, which may change only before a call of `inspect_model`."""
    device: torch.device
    passes: int
    allows_graphs: bool
    may_change: bool
    """Whether a user's callback runs between the passes, and could write to a weight unseen."""
    spare_memory: int | None
    """The bytes that the copies may take, or None for the free memory that a pass leaves."""

    has_used_kernels: bool = field(default=False, init=False)
    _copies: WeightCopies = field(default_factory=dict, init=False)
    _keeps_copies: bool | None = field(default=None, init=False)
    """None until the first pass with the kernels."""
    _graphs: cuda_graphs.GraphCache | None = field(default=None, init=False)
    _frozen_state: list[Any] | None = field(default=None, init=False)
    """The result of `describe_state`, or None if this loop runs without graphs."""
    _is_released: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        self.inspect_model()

    @property
    def holds_memory(self) -> bool:
        """True if `release` would free copies or graphs."""
        return bool(self._copies) or self._graphs is not None

    def inspect_model(self) -> None:
        """Drop the graphs if the model has changed since the last inspection."""
        wants_graphs = self.allows_graphs and self.passes >= MIN_GRAPH_PASSES
        if not (wants_graphs and cuda_graphs.can_capture(self.device)):
            return
        state = describe_state(self.unet, self.device)
        if state != self._frozen_state and self._graphs is not None:
            self._graphs.clear()
        self._frozen_state = state

    def run(self, predict: Callable[..., Tensor], *inputs: Tensor, key: Hashable) -> Tensor:
        """Return `predict(*inputs)`, whose first input is the batch of latents (B, C, F, h, w).

        `key` identifies everything else that the result depends on, apart from the model. If the
        copies or graphs make the pass fail, it is repeated without them.
        """
        plan = self._plan_pass(inputs[0])
        try:
            return self._run_pass(plan, predict, inputs, key)
        except cuda_graphs.CaptureError:
            raise
        except RuntimeError as error:
            if is_out_of_memory(error) and self.holds_memory:
                warning = None
            elif plan.graphs is not None:
                warning = f"Continuing without CUDA graphs ({summarize_error(error)})."
            else:
                raise
        self.release()  # after the handler, whose traceback holds the pass's tensors
        free_memory()  # cuDNN and cuBLAS cannot allocate from PyTorch's cache
        prediction = self._run_pass(self._plan_pass(inputs[0]), predict, inputs, key)
        if warning:  # only now, because the second attempt shows that the graph was at fault
            warn_once(warning)
        return prediction

    def release(self) -> None:
        """Free the graphs and the copies. Later passes run without them."""
        self._is_released = True
        graphs, self._graphs = self._graphs, None
        try:
            if graphs is not None:
                graphs.close()
        finally:
            self._copies.clear()  # after the graphs, whose last replay may still read them

    def _plan_pass(self, latents: Tensor) -> _PassPlan:
        """Decide whether a pass uses the kernels, the copies and a graph."""
        positions = latents[:, 0].numel()
        suits_graph = self._frozen_state is not None and positions <= MAX_GRAPH_POSITIONS
        # The kernels do not depend on whether this call got the graphs, and so neither do results.
        kernels = find_kernels(
            self.unet, self.device, latents.dtype, None if suits_graph else positions
        )
        if self._is_released:
            return _PassPlan(kernels, None, None)
        # Only the kernels need the weights in another layout.
        if kernels is not None and self._keeps_copies is None:
            can_reuse = self.passes > 1 and not self.may_change and runs_only_known_code(self.unet)
            self._keeps_copies = can_reuse and self._has_room_for_copies(latents)
        if suits_graph and self._graphs is None:
            self._graphs = cuda_graphs.GraphCache.open(self.device)
        copies = self._copies if kernels is not None and self._keeps_copies else None
        return _PassPlan(kernels, copies, self._graphs if suits_graph else None)

    def _run_pass(
        self,
        plan: _PassPlan,
        predict: Callable[..., Tensor],
        inputs: Sequence[Tensor],
        key: Hashable,
    ) -> Tensor:
        self.has_used_kernels |= plan.kernels is not None
        with activate_kernels(plan.kernels), keep_copies(plan.copies):
            if plan.graphs is None:
                return predict(*inputs)
            return plan.graphs.run(predict, *inputs, key=key)

    def _has_room_for_copies(self, latents: Tensor) -> bool:
        spare = self.spare_memory
        if spare is None:
            offloaded = sum(w.nbytes for w in self.unet.parameters() if w.device != self.device)
            spare = get_free_memory(self.device) - offloaded - bound_activations(self.unet, latents)
        return count_copied_bytes(self.unet) <= spare


def bound_activations(unet: Any, latents: Tensor) -> int:
    """Return more bytes than the activations of a pass on latents (B, C, F, h, w) take."""
    width: int = unet.config.block_out_channels[0]
    return _MAX_ACTIVATIONS * width * latents[:, 0].numel() * latents.itemsize


def mark_as_avoidable(error: Exception) -> None:
    """Record on an out-of-memory error that its loop held copies or graphs at the time."""
    vars(error)["is_avoidable"] = True


def is_avoidable(error: Exception) -> bool:
    """Return True if the call that ran out of memory might fit without copies and graphs."""
    return getattr(error, "is_avoidable", False)


def runs_only_known_code(unet: nn.Module) -> bool:
    """Return False if a hook or a layer of the user's could move or change weights in a pass.

    Model offloading is exempt, because it only moves the whole UNet before the first pass.
    """
    for module in unet.modules():
        if not type(module).__module__.startswith(_KNOWN_PACKAGES):
            return False
        if module._forward_hooks or module._forward_pre_hooks:
            return False
        if has_hooks(module) and not isinstance(vars(module).get("_hf_hook"), CpuOffload):
            return False
    return True


def describe_state(unet: Any, device: torch.device) -> list[Any] | None:
    """List what a graph of `unet` would freeze, or return None if the model must run eagerly.

    Hooks, such as those of offloading, and unknown layers must run in every step. An attention
    backend that the user chose may not support capturing, and autocast caches weights.
    """
    if is_compiled(unet) or is_attention_backend_chosen() or torch.is_autocast_enabled(device.type):
        return None
    if has_hooks(unet) or not runs_only_known_code(unet):
        return None
    state: list[Any] = [unet.fused_kernels]
    for module in unet.modules():
        attributes = vars(module)
        if attributes.get("backend"):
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
