"""A linear layer that stores fp8 weights and a scale factor, as `fp8_scaled` checkpoints do."""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor, nn
from torch.nn import functional as F

FLOAT8_DTYPES: Final = (torch.float8_e4m3fn, torch.float8_e5m2)


class Float8Linear(nn.Linear):
    """A linear layer that dequantizes its weight in each forward pass.

    The layerwise casting in diffusers does not support scale factors, so using it would round the
    weights a second time.

    This layer stores its fp8 weight in a uint8 tensor, so that `Module.to` does not cast the weight
    and peft does not cast LoRA weights to fp8.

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
