"""The operations of the UNet and the VAE that have a Triton kernel, and the layers that use them.

Each function is the plain PyTorch form, which is the reference. While the kernels are active (see
`models.fused_kernels`), a kernel replaces it for the shapes and tensors that it supports.
"""

from __future__ import annotations

from typing import Any, Final

import torch
from diffusers.models.attention_dispatch import _AttentionBackendRegistry
from torch import Tensor, nn
from torch.nn import functional as F

from demo_t2v.models.device_layers import (
    FrameConv,
    SpatialConv,
    scaled_dot_product_attention,
)
from demo_t2v.models.kernel_dispatch import get_active_kernels, has_hooks, has_kernel
from demo_t2v.models.weight_copies import reorder_weight

_PLAIN_CONVS: Final = (nn.Conv2d, SpatialConv, FrameConv)
_1X1: Final = ((1, 1), (1, 1), (0, 0), 1)
"""The kernel size, stride, padding and groups of a convolution that is a linear layer."""


@has_kernel
def group_norm(
    x: Tensor,
    groups: int,
    weight: Tensor,
    bias: Tensor,
    eps: float,
    offset: Tensor | None,
    silu: bool,
    /,
) -> Tensor:
    """Normalize the sum of x (N, C, H, W) and `offset` (C,) or (N, C), and apply SiLU if asked."""
    if offset is not None:
        x = x + offset[..., None, None]
    x = F.group_norm(x, groups, weight, bias, eps)
    return F.silu(x) if silu else x


@has_kernel
def add_layer_norm(
    x: Tensor, update: Tensor | None, weight: Tensor, bias: Tensor, eps: float, /
) -> tuple[Tensor, Tensor]:
    """Return the sum of x (..., C) and `update`, and the layer norm of that sum."""
    if update is not None:
        x = x + update
    return x, F.layer_norm(x, x.shape[-1:], weight, bias, eps)


@has_kernel
def geglu(x: Tensor, /) -> Tensor:
    """Multiply the first half of the channels of x (..., 2C) by the GELU of the second half."""
    value, gate = x.chunk(2, dim=-1)
    # Autograd would copy the operand that an in-place product overwrites.
    return F.gelu(gate) * value if gate.requires_grad else F.gelu(gate).mul_(value)


@has_kernel
def add_with_bias(x: Tensor, update: Tensor, bias: Tensor | None, /) -> Tensor:
    """Return the sum of x (N, C, H, W), `update` of the same shape and `bias` (C,)."""
    return x + (update if bias is None else update + bias[:, None, None])


@has_kernel
def short_attention(query: Tensor, keys: Tensor, values: Tensor, /) -> Tensor:
    """Compute `attention` with the default backend. The kernel supports up to 128 keys."""
    return scaled_dot_product_attention(query, keys, values)


def attention(query: Tensor, keys: Tensor, values: Tensor, backend: str | None) -> Tensor:
    """Attend from queries (N, heads, T, D) to keys and values (N, heads, L, D).

    A backend that the user chose, in diffusers or in PyTorch, takes precedence over the kernel.
    """
    if backend is None and get_active_kernels() and not is_attention_backend_chosen():
        return short_attention(query, keys, values)
    return scaled_dot_product_attention(query, keys, values, backend)


@has_kernel
def attention_with_map(
    query: Tensor, keys: Tensor, values: Tensor, token_index: Tensor, dtype: torch.dtype | None, /
) -> tuple[Tensor, Tensor]:
    """Return `attention` for queries (N, heads, T, D), and the map (N, T) of one key (DEMO, eq. 3).

    The map holds the weights of the key `token_index` (N,), averaged over heads. If given,
    `dtype` is that of the softmax and the map.
    """
    scores = query * query.shape[-1] ** -0.5 @ keys.transpose(-1, -2)
    weights = scores.softmax(dim=-1, dtype=dtype)  # (N, heads, T, L)
    samples = torch.arange(len(token_index), device=token_index.device)
    return weights.to(values.dtype) @ values, weights.mean(dim=1)[samples, :, token_index]


def is_attention_backend_chosen() -> bool:
    """Return True inside diffusers' `attention_backend` or PyTorch's `sdpa_kernel`."""
    name, _ = _AttentionBackendRegistry.get_active_backend()  # diffusers has no public getter
    flags = torch.backends.cuda
    is_unrestricted = flags.flash_sdp_enabled() and flags.mem_efficient_sdp_enabled()  # type: ignore[no-untyped-call]
    return name != "native" or not is_unrestricted


def convolve_before_bias(conv: Any, x: Tensor) -> tuple[Tensor, Tensor | None]:
    """Apply `conv` to x (N, C, H, W), and return the result and any bias that is still to be added.

    PyTorch adds the bias of a cuDNN convolution in a second pass over the output, whereas the next
    kernel can add it for free. A layer with a hook or special weights runs as it is.
    """
    if not _is_plain_conv(conv):
        has_own = get_active_kernels() and hasattr(conv, "convolve_before_bias")  # with a LoRA
        return conv.convolve_before_bias(x) if has_own else (conv(x), None)
    return _convolve_channels_last(conv, x, None), conv.bias


def convolve(conv: Any, x: Tensor) -> Tensor:
    """Apply `conv` to x (N, C, H, W), including its bias. See `convolve_before_bias`."""
    if not _is_plain_conv(conv):
        y, bias = convolve_before_bias(conv, x)
        return y if bias is None else y + bias.to(y.dtype)[:, None, None]
    if (conv.kernel_size, conv.stride, conv.padding, conv.groups) == _1X1:
        return F.linear(x.movedim(1, -1), conv.weight.flatten(1), conv.bias).movedim(-1, 1)
    return _convolve_channels_last(conv, x, conv.bias)


def _convolve_channels_last(conv: Any, x: Tensor, bias: Tensor | None) -> Tensor:
    geometry = conv.stride[:2], conv.padding[:2], conv.dilation[:2], conv.groups
    return F.conv2d(x, reorder_weight(conv.weight), bias, *geometry)


def _is_plain_conv(conv: Any) -> bool:
    """Return True if the kernels are active, and the layer has no LoRA, hook or special weights."""
    kernels = get_active_kernels()
    if kernels is None or type(conv) not in _PLAIN_CONVS or has_hooks(conv):
        return False
    return conv.padding_mode == "zeros" and kernels.can_read(conv.weight)


class GroupNorm(nn.GroupNorm):
    """A group norm that can first add an offset to each channel, and can apply SiLU."""

    def forward(self, x: Tensor, offset: Tensor | None = None, silu: bool = False) -> Tensor:
        """Normalize x (N, C, H, W). See `group_norm`."""
        return group_norm(x, self.num_groups, self.weight, self.bias, self.eps, offset, silu)


class AddLayerNorm(nn.LayerNorm):
    """A layer norm that first adds the previous layer's output to the residual stream."""

    def forward(self, x: Tensor, update: Tensor | None = None) -> tuple[Tensor, Tensor]:  # type: ignore[override]
        """Return the sum of x (..., C) and `update`, and its layer norm."""
        return add_layer_norm(x, update, self.weight, self.bias, self.eps)
