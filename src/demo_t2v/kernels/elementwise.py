"""Elementwise operations for which PyTorch needs several passes or cannot vectorize."""

from __future__ import annotations

from typing import Final

import torch
import triton
import triton.language as tl
from torch import Tensor

from demo_t2v.kernels.tiles import count_tiles

_ROWS: Final = 32
_COLUMNS: Final = 64


@triton.jit
def _locate_tile(rows, channels, ROWS: tl.constexpr, COLUMNS: tl.constexpr):
    """Return this program's rows (ROWS, 1), columns (1, COLUMNS) and mask."""
    blocks = tl.cdiv(channels, COLUMNS)
    row = (tl.program_id(0) // blocks).to(tl.int64) * ROWS + tl.arange(0, ROWS)[:, None]
    column = tl.program_id(0) % blocks * COLUMNS + tl.arange(0, COLUMNS)[None]
    return row, column, (row < rows) & (column < channels)


@triton.jit(do_not_specialize=["rows"])
def _geglu(x_ptr, y_ptr, rows, channels, ROWS: tl.constexpr, COLUMNS: tl.constexpr):
    row, column, mask = _locate_tile(rows, channels, ROWS, COLUMNS)
    x_ptr += row * 2 * channels + column
    value = tl.load(x_ptr, mask, 0).to(tl.float32)
    gate = tl.load(x_ptr + channels, mask, 0).to(tl.float32)
    gelu = 0.5 * gate * (1 + tl.erf(gate * 0.7071067811865476))
    tl.store(y_ptr + row * channels + column, value * gelu, mask)


@triton.jit(do_not_specialize=["rows"])
def _add_with_bias(
    x_ptr, update_ptr, bias_ptr, y_ptr, rows, channels, ROWS: tl.constexpr, COLUMNS: tl.constexpr
):
    row, column, mask = _locate_tile(rows, channels, ROWS, COLUMNS)
    index = row * channels + column
    y = tl.load(x_ptr + index, mask, 0).to(tl.float32)
    y += tl.load(update_ptr + index, mask, 0).to(tl.float32)
    y += tl.load(bias_ptr + column, column < channels, 0).to(tl.float32)
    tl.store(y_ptr + index, y, mask)


def geglu(x: Tensor) -> Tensor | None:
    """Compute `models.ops.geglu`."""
    if x.shape[-1] % 2:
        return None
    channels = x.shape[-1] // 2
    y = x.new_empty((*x.shape[:-1], channels))
    rows = y.numel() // channels
    _geglu[_make_grid(rows, channels)](x.contiguous(), y, rows, channels, _ROWS, _COLUMNS)
    return y


def add_with_bias(x: Tensor, update: Tensor, bias: Tensor | None) -> Tensor | None:
    """Compute `models.ops.add_with_bias`, with a channels-last result."""
    channels = x.shape[1]
    if bias is None or bias.shape != (channels,) or update.shape != x.shape:
        return None
    x = x.movedim(1, -1).contiguous()
    update = update.movedim(1, -1).contiguous()
    y = torch.empty_like(x)
    rows = x.numel() // channels
    grid = _make_grid(rows, channels)
    _add_with_bias[grid](x, update, bias.contiguous(), y, rows, channels, _ROWS, _COLUMNS)
    return y.movedim(-1, 1)


def _make_grid(rows: int, channels: int) -> tuple[int]:
    return (count_tiles(rows, _ROWS) * count_tiles(channels, _COLUMNS),)
