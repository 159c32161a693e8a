"""Elementwise operations for which PyTorch needs several passes or cannot vectorize."""

from __future__ import annotations

from typing import Any, Final

import torch
import triton
import triton.language as tl
from torch import Tensor

from demo_t2v.kernels.gradients import KernelFunction
from demo_t2v.kernels.tiles import count_tiles

_ROWS: Final = 32
_COLUMNS: Final = 64


@triton.jit
def _normal_cdf(x):
    """Approximate 0.5 * (1 + erf(x / sqrt(2))) within 1e-7 (Abramowitz and Stegun, eq. 7.1.26)."""
    t = tl.fdiv(1.0, 1 + 0.23164189 * tl.abs(x))
    series = 0.7107068705 + t * (-0.7265760135 + t * 0.5307027145)
    series = t * (0.127414796 + t * (-0.142248368 + t * series))
    tail = series * tl.exp2(-0.72134752 * x * x)
    return tl.where(x < 0, tail, 1 - tail)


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
def _geglu_backward(
    x_ptr, dy_ptr, dx_ptr, rows, channels, ROWS: tl.constexpr, COLUMNS: tl.constexpr
):
    row, column, mask = _locate_tile(rows, channels, ROWS, COLUMNS)
    index = row * 2 * channels + column
    value = tl.load(x_ptr + index, mask, 0).to(tl.float32)
    gate = tl.load(x_ptr + index + channels, mask, 0).to(tl.float32)
    dy = tl.load(dy_ptr + row * channels + column, mask, 0).to(tl.float32)
    cdf = _normal_cdf(gate)
    density = 0.39894228 * tl.exp2(-0.72134752 * gate * gate)
    tl.store(dx_ptr + index, dy * gate * cdf, mask)
    tl.store(dx_ptr + index + channels, dy * value * (cdf + gate * density), mask)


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


class _Geglu(KernelFunction):
    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        x, channels = x.contiguous(), x.shape[-1] // 2
        y = x.new_empty((*x.shape[:-1], channels))
        rows = y.numel() // channels
        _geglu[_make_grid(rows, channels)](
            x, y, rows, channels, _ROWS, _COLUMNS, enable_fp_fusion=True
        )
        ctx.save_for_backward(x)
        return y

    @staticmethod
    def compute_gradients(_ctx: Any, saved: Any, dy: Tensor) -> Tensor:
        (x,), channels = saved, dy.shape[-1]
        rows, dx = dy.numel() // channels, torch.empty_like(x)
        grid = _make_grid(rows, channels)
        _geglu_backward[grid](
            x, dy.contiguous(), dx, rows, channels, _ROWS, _COLUMNS, enable_fp_fusion=True
        )
        return dx


class _AddWithBias(KernelFunction):
    @staticmethod
    def forward(_ctx: Any, x: Tensor, update: Tensor, bias: Tensor) -> Tensor:
        channels = x.shape[1]
        x = x.movedim(1, -1).contiguous()
        update = update.movedim(1, -1).contiguous()
        y = torch.empty_like(x)
        rows = x.numel() // channels
        grid = _make_grid(rows, channels)
        _add_with_bias[grid](
            x, update, bias.contiguous(), y, rows, channels, _ROWS, _COLUMNS, enable_fp_fusion=True
        )
        return y.movedim(-1, 1)

    @staticmethod
    def compute_gradients(ctx: Any, _saved: Any, dy: Tensor) -> tuple[Tensor | None, ...]:
        dbias = dy.sum(dim=(0, 2, 3), dtype=torch.float32) if ctx.needs_input_grad[2] else None
        return dy, dy, dbias


def geglu(x: Tensor) -> Tensor | None:
    """Compute `models.ops.geglu`."""
    return None if x.shape[-1] % 2 else _Geglu.run(x)


def add_with_bias(x: Tensor, update: Tensor, bias: Tensor | None) -> Tensor | None:
    """Compute `models.ops.add_with_bias`, with a channels-last result."""
    if bias is None or bias.shape != (x.shape[1],) or update.shape != x.shape:
        return None
    y: Tensor = _AddWithBias.run(x, update, bias)
    return y


def _make_grid(rows: int, channels: int) -> tuple[int]:
    return (count_tiles(rows, _ROWS) * count_tiles(channels, _COLUMNS),)
