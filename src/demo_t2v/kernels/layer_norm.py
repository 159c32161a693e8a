"""A residual sum and its layer norm in one pass."""

from __future__ import annotations

from typing import Final

import torch
import triton
import triton.language as tl
from torch import Tensor

from demo_t2v.kernels.tiles import count_tiles, round_up_to_power_of_2

_TILE_SIZE: Final = 2048
"""The values that a program holds, in whole rows."""


@triton.jit(do_not_specialize=["rows"])
def _add_layer_norm(
    x_ptr,
    update_ptr,
    weight_ptr,
    bias_ptr,
    sum_ptr,
    y_ptr,
    rows,
    channels,
    eps,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
):
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    columns = tl.arange(0, COLUMNS)
    mask = (row < rows)[:, None] & (columns < channels)[None]
    index = row[:, None] * channels + columns[None]
    x = tl.load(x_ptr + index, mask, 0)
    if update_ptr is not None:
        x += tl.load(update_ptr + index, mask, 0)
        tl.store(sum_ptr + index, x, mask)
    y = x.to(tl.float32)
    y = tl.where(mask, y - tl.sum(y, 1)[:, None] / channels, 0)
    y *= tl.rsqrt(tl.sum(y * y, 1) / channels + eps)[:, None]
    y *= tl.load(weight_ptr + columns, columns < channels, 0).to(tl.float32)[None]
    y += tl.load(bias_ptr + columns, columns < channels, 0).to(tl.float32)[None]
    tl.store(y_ptr + index, y, mask)


def add_layer_norm(
    x: Tensor, update: Tensor | None, weight: Tensor, bias: Tensor, eps: float
) -> tuple[Tensor, Tensor] | None:
    """Compute `models.ops.add_layer_norm`."""
    channels = x.shape[-1]
    if channels > _TILE_SIZE or not weight.shape == bias.shape == (channels,):
        return None
    if update is not None and update.shape != x.shape:
        return None
    x = x.contiguous()
    total = x if update is None else torch.empty_like(x)
    y = torch.empty_like(x)
    rows = x.numel() // channels
    tile_columns = round_up_to_power_of_2(channels)
    tile_rows = _TILE_SIZE // tile_columns
    _add_layer_norm[(count_tiles(rows, tile_rows),)](
        x,
        None if update is None else update.contiguous(),
        weight.contiguous(),
        bias.contiguous(),
        total,
        y,
        rows,
        channels,
        eps,
        tile_rows,
        tile_columns,
    )
    return total, y
