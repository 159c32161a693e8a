"""LoRA layers that add their update inside a matrix product (arXiv 2106.09685, eq. 3).

peft casts the input to the dtype of the LoRA's weights, and writes the update, its scaled copy and
the sum as three full-size tensors. These subclasses cast the small matrices instead, and accumulate
the update in the base layer's output. peft still owns the weights and all state, and its own code
runs whenever `_list_plain_loras` returns an empty list.

This module imports peft, which is optional, so import it only when a LoRA is added.
"""

from __future__ import annotations

from typing import Any, Final

import torch
from peft.tuners.lora import layer as peft_layers
from torch import Tensor, nn
from torch.nn import functional as F

from demo_t2v.models import ops
from demo_t2v.models.device_layers import FrameConv, Linear, SpatialConv
from demo_t2v.models.kernel_dispatch import PLAIN_TENSORS, has_hooks
from demo_t2v.models.weight_copies import reorder_weight

_PLAIN_LAYERS: Final = frozenset({nn.Linear, Linear, nn.Conv2d, SpatialConv, FrameConv})

_Lora = tuple[Tensor, Tensor, float]
"""The matrices A (down) and B (up), and the scale."""


class LoraLinear(peft_layers.Linear):
    """A linear layer with a LoRA."""

    def forward(self, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        """Project x from (..., C) to (..., C')."""
        loras = [] if args or kwargs else _list_plain_loras(self)
        base = self._modules["base_layer"]
        if loras and not torch.is_grad_enabled():
            rows, y = _project_base(x, base)
            for lora in loras:
                _add_linear_update(y, rows, *lora)
            return y.view(*x.shape[:-1], y.shape[1])
        if len(loras) == 1:
            return _LinearWithUpdate.apply(x, *loras[0], base)  # type: ignore[no-any-return,no-untyped-call]
        return super().forward(x, *args, **kwargs)


class _LoraConv(peft_layers._ConvNd):
    """A convolution with a LoRA. Only a channels-last output is a matrix with a row per pixel."""

    def forward(self, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        """Convolve x (N, C, H, W)."""
        result = None if args or kwargs else self._convolve(x)
        if result is None:
            return super().forward(x, *args, **kwargs)
        y, bias = result
        return y if bias is None else y.add_(bias[:, None, None])

    def convolve_before_bias(self, x: Tensor) -> tuple[Tensor, Tensor | None]:
        """Convolve x (N, C, H, W), and return the result and any bias that is still to be added."""
        result = None if _is_hooked(self) else self._convolve(x)
        return (self(x), None) if result is None else result

    def _convolve(self, x: Tensor) -> tuple[Tensor, Tensor | None] | None:
        is_channels_last = x.is_contiguous(memory_format=torch.channels_last)
        if not is_channels_last or not (loras := _list_plain_loras(self)):
            return None
        base: Any = self._modules["base_layer"]
        x = _autocast(x)  # once for all convolutions
        y, bias = ops.convolve_before_bias(base, x)
        y = y.contiguous(memory_format=torch.channels_last)
        for lora in loras:
            if torch.is_grad_enabled():
                y = _AddConvUpdate.apply(y, x, *lora, base)  # type: ignore[no-untyped-call]
            else:
                _add_conv_update(y, x, *lora, base)
        return y, bias


class LoraConv2d(_LoraConv, peft_layers.Conv2d):
    """A spatial convolution with a LoRA."""


class LoraFrameConv(_LoraConv, peft_layers.Conv3d):
    """A `FrameConv` with a LoRA."""


_REPLACEMENTS: Final[dict[type[nn.Module], type[nn.Module]]] = {
    peft_layers.Linear: LoraLinear,
    peft_layers.Conv2d: LoraConv2d,
    peft_layers.Conv3d: LoraFrameConv,
}


def use_fused_lora_layers(model: nn.Module) -> None:
    """Switch the LoRA layers that peft added to a UNet or a text encoder to these classes."""
    for module in model.modules():
        if replacement := _REPLACEMENTS.get(type(module)):
            module.__class__ = replacement


def _list_plain_loras(layer: Any) -> list[_Lora]:
    """List the active LoRAs of a layer, or none if the layer needs peft's own code.

    This function runs in every call of every layer, so it avoids the slow `Module.__getattr__`.
    """
    if torch.compiler.is_compiling() or layer.disable_adapters or layer.merged:
        return []
    if torch._C._are_functorch_transforms_active():  # torch has no public check
        return []
    children = layer._modules
    base, downs = children["base_layer"], children["lora_A"]._modules
    if not _is_plain(base) or (torch.is_grad_enabled() and _is_trainable(base)):
        return []
    loras = []
    for name in layer.active_adapters:
        if name not in downs:
            continue
        down, up, scale = downs[name], children["lora_B"]._modules[name], layer.scaling[name]
        if (
            name in layer.lora_variant  # such as DoRA
            or type(children["lora_dropout"]._modules[name]) is not nn.Identity
            or not (_is_plain(down) and _is_plain(up))
            or up._parameters["bias"] is not None
            or isinstance(scale, Tensor)  # for hotswapping; reading it would wait for the GPU
        ):
            return []
        loras.append((down._parameters["weight"], up._parameters["weight"], scale))
    return loras


def _is_trainable(layer: Any) -> bool:
    weight, bias = layer._parameters["weight"], layer._parameters["bias"]
    return bool(weight.requires_grad or (bias is not None and bias.requires_grad))


def _is_plain(layer: nn.Module) -> bool:
    """Return False for a layer that is quantized, or that offloading or sharding has to see run."""
    has_plain_weight = type(layer._parameters.get("weight")) in PLAIN_TENSORS
    is_plain = type(layer) in _PLAIN_LAYERS and vars(layer).get("padding_mode", "zeros") == "zeros"
    return has_plain_weight and is_plain and not _is_hooked(layer)


def _is_hooked(layer: nn.Module) -> bool:
    return has_hooks(layer) or bool(layer._backward_hooks or layer._backward_pre_hooks)


def _autocast(x: Tensor) -> Tensor:
    """Cast x as autocast would for a matrix product."""
    device = x.device.type
    is_enabled = not x.is_meta and torch.is_autocast_enabled(device)
    return _cast(x, torch.get_autocast_dtype(device)) if is_enabled else x


def _cast(x: Tensor, dtype: torch.dtype) -> Tensor:
    return x if x.dtype is dtype else x.to(dtype)  # `to` takes a microsecond to do nothing


def _project_base(x: Tensor, base: Any) -> tuple[Tensor, Tensor]:
    """Return x (..., C) as rows (N, C) in the compute dtype, and the base layer's output."""
    rows = _autocast(x).reshape(-1, x.shape[-1])
    if rows.is_cpu:  # where the layer chooses between MKL and oneDNN
        return rows, base.forward(rows)
    return rows, F.linear(rows, base._parameters["weight"], base._parameters["bias"])


def _add_linear_update(
    y: Tensor, x: Tensor, down: Tensor, up: Tensor, scale: float
) -> tuple[Tensor, ...]:
    """Add `scale * x A' B'` to y (N, C'), and return the tensors that its gradients need."""
    down, up = _cast(down, x.dtype), _cast(up, x.dtype)
    low = F.linear(x, down)
    y.addmm_(low, up.t(), alpha=scale)
    return low, down, up


def _backpropagate_up(dy: Tensor, low: Tensor, up: Tensor, scale: float) -> tuple[Tensor, Tensor]:
    """Return the gradients of `scale * low B'` for `low` and B. With `beta=0`, `addmm` scales."""
    dlow = torch.addmm(low, dy, up, beta=0, alpha=scale)
    return dlow, torch.addmm(up, dy.t(), low, beta=0, alpha=scale)


def _backpropagate_base(dy: Tensor, weight: Tensor, base: nn.Module) -> Tensor:
    """Return `dy W`, with oneDNN if the layer's forward pass in float32 uses it."""
    if dy.dtype is torch.float32 and isinstance(base, Linear) and base._prefers_conv(dy):
        positions = dy[None, None].permute(0, 3, 1, 2)
        return _as_rows(F.conv_transpose2d(positions, weight[:, :, None, None], dilation=2))
    return torch.mm(dy, weight)


def _refuse_second_derivatives() -> None:
    """Raise at once, because `autograd.grad` can bypass the check of `once_differentiable`."""
    if torch.is_grad_enabled():
        raise RuntimeError(
            "This LoRA's layers have no second derivatives. To use `create_graph=True`, add the "
            "LoRA with `peft.inject_adapter_in_model`."
        )


class _LinearWithUpdate(torch.autograd.Function):
    """A frozen layer and one LoRA as a single autograd node. Autograd casts its gradients."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, down: Tensor, up: Tensor, scale: float, base: Any) -> Tensor:
        rows, y = _project_base(x, base)
        ctx.save_for_backward(rows, *_add_linear_update(y, rows, down, up, scale))
        # Gradient checkpointing runs hooks for each saved tensor, which a frozen weight can skip.
        ctx.weight, ctx.scale, ctx.base = base._parameters["weight"], scale, base
        # Without `detach`, autograd would forbid changing this view in place.
        return y.view(*x.shape[:-1], y.shape[1]).detach()

    @staticmethod
    def backward(ctx: Any, dy: Tensor) -> tuple[Tensor | None, ...]:
        _refuse_second_derivatives()
        rows, low, down, up = ctx.saved_tensors
        dy_rows = dy.reshape(-1, dy.shape[-1])
        dlow, dup = _backpropagate_up(dy_rows, low, up, ctx.scale)
        dx = None
        if ctx.needs_input_grad[0]:
            dx = _backpropagate_base(dy_rows, _cast(ctx.weight, dy.dtype), ctx.base)
            dx = dx.addmm_(dlow, _cast(down, dx.dtype)).view(*dy.shape[:-1], dx.shape[1])
        return dx, torch.mm(dlow.t(), rows), dup, None, None


def _as_rows(x: Tensor) -> Tensor:
    """Reshape (N, C, H, W) to (N*H*W, C), which is a view if x is channels-last."""
    return x.permute(0, 2, 3, 1).flatten(0, 2)


def _add_conv_update(
    y: Tensor, x: Tensor, down: Tensor, up: Tensor, scale: float, base: Any
) -> tuple[Tensor, ...]:
    """Add the update to the channels-last y, and return the tensors that its gradients need."""
    down = reorder_weight(down, x.dtype)
    up = _cast(up, x.dtype).flatten(1)
    low = _as_rows(F.conv2d(x, down, None, base.stride[:2], base.padding[:2]))
    _as_rows(y).addmm_(low, up.t(), alpha=scale)
    return low, down, up


class _AddConvUpdate(torch.autograd.Function):
    """Run `_add_conv_update` as a single autograd node."""

    @staticmethod
    def forward(
        ctx: Any, y: Tensor, x: Tensor, down: Tensor, up: Tensor, scale: float, base: Any
    ) -> Tensor:
        ctx.save_for_backward(x, *_add_conv_update(y, x, down, up, scale, base))
        ctx.mark_dirty(y)
        ctx.scale, ctx.base, ctx.dtype, ctx.shapes = scale, base, down.dtype, (down.shape, up.shape)
        return y

    @staticmethod
    def backward(ctx: Any, dy: Tensor) -> tuple[Tensor | None, ...]:
        _refuse_second_derivatives()
        x, low, down, up = ctx.saved_tensors
        dlow, dup = _backpropagate_up(_as_rows(dy), low, up, ctx.scale)
        dlow = _cast(dlow, x.dtype).view(len(dy), *dy.shape[2:], -1).permute(0, 3, 1, 2)
        geometry = ctx.base.stride[:2], ctx.base.padding[:2], (1, 1), False, (0, 0), 1
        dx, ddown, _ = torch.ops.aten.convolution_backward.default(
            dlow, x, down, None, *geometry, (ctx.needs_input_grad[1], True, False)
        )
        # Autograd and DDP expect a gradient to have the strides of its weight.
        ddown = ddown.to(ctx.dtype, memory_format=torch.contiguous_format).flatten()
        return dy, dx, ddown.view(ctx.shapes[0]), dup.view(ctx.shapes[1]), None, None
