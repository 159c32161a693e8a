"""A linear layer that stores fp8 weights with a scale, as in `fp8_scaled` checkpoints."""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor, nn
from torch.nn import functional as F

FLOAT8_DTYPES: Final = (torch.float8_e4m3fn, torch.float8_e5m2)


class Float8Linear(nn.Linear):
    """A linear layer that dequantizes its weight in each forward pass.

    The layerwise casting in diffusers does not support scales, so using it would round the weights
    a second time. This layer stores its weight as uint8, which prevents `Module.to` from casting
    the weight and prevents peft from casting LoRA weights to fp8.

    Args:
        weight: The fp8 weight, of shape (out_features, in_features).
        scale: The factor that restores the weight, of shape (1, 1) or (out_features, 1).
        bias: The bias of shape (out_features,), if any.
    """

    scale: Tensor

    def __init__(self, weight: Tensor, scale: Tensor, bias: Tensor | None) -> None:
        super().__init__(weight.shape[1], weight.shape[0], bias=False, device="meta")
        self.storage_dtype = weight.dtype
        self.weight = nn.Parameter(weight.view(torch.uint8), requires_grad=False)
        self.register_buffer("scale", scale.float())
        if bias is not None:
            self.bias = nn.Parameter(bias, requires_grad=False)

    def forward(self, input: Tensor) -> Tensor:  # noqa: A002
        weight = self.weight.view(self.storage_dtype).float().mul_(self.scale)
        return F.linear(input, weight.to(input.dtype), self.bias)
