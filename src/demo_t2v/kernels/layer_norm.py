"""A residual sum and its layer norm in one pass."""

from __future__ import annotations

from typing import Any, Final

import torch
import triton
import triton.language as tl
from torch import Tensor

from demo_t2v.kernels.gradients import KernelFunction
from demo_t2v.kernels.tiles import count_tiles, round_up_to_power_of_2

_TILE_SIZE: Final = 2048
"""The values that a program holds, in whole rows."""
_PROGRAMS: Final = 1024
"""The number of programs that each sum a part of the weight's gradient."""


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


@triton.jit(do_not_specialize=["rows", "part_rows"])
def _add_layer_norm_backward(
    x_ptr,
    weight_ptr,
    dsum_ptr,
    dy_ptr,
    dx_ptr,
    sums_ptr,
    rows,
    part_rows,
    channels,
    eps,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
):
    columns = tl.arange(0, COLUMNS)
    has_column = columns < channels
    weight = tl.load(weight_ptr + columns, has_column, 0).to(tl.float32)[None]
    dweight = tl.zeros((ROWS, COLUMNS), tl.float32)
    dbias = tl.zeros((ROWS, COLUMNS), tl.float32)
    for start in range(0, part_rows, ROWS):
        row = tl.program_id(0).to(tl.int64) * part_rows + start + tl.arange(0, ROWS)
        mask = (row < rows)[:, None] & has_column[None]
        index = row[:, None] * channels + columns[None]
        z = tl.load(x_ptr + index, mask, 0).to(tl.float32)
        z = tl.where(mask, z - tl.sum(z, 1)[:, None] / channels, 0)
        scale = tl.rsqrt(tl.sum(z * z, 1) / channels + eps)[:, None]
        z *= scale
        dy = tl.load(dy_ptr + index, mask, 0).to(tl.float32)
        dz = dy * weight
        dx = scale * (dz - (tl.sum(dz, 1)[:, None] + z * tl.sum(dz * z, 1)[:, None]) / channels)
        tl.store(dx_ptr + index, dx + tl.load(dsum_ptr + index, mask, 0).to(tl.float32), mask)
        dweight += dy * z
        dbias += dy
    if sums_ptr is not None:
        sums_ptr += tl.program_id(0) * 2 * channels + columns
        tl.store(sums_ptr, tl.sum(dweight, 0), has_column)
        tl.store(sums_ptr + channels, tl.sum(dbias, 0), has_column)


class _AddLayerNorm(KernelFunction):
    @staticmethod
    def forward(
        ctx: Any, x: Tensor, update: Tensor | None, weight: Tensor, bias: Tensor, eps: float
    ) -> tuple[Tensor, Tensor]:
        x, weight = x.contiguous(), weight.contiguous()
        total = x if update is None else torch.empty_like(x)
        y = torch.empty_like(x)
        rows, channels, tile_rows, tile_columns = _measure(x)
        _add_layer_norm[(count_tiles(rows, tile_rows),)](
            x,
            None if update is None else update.contiguous(),
            weight,
            bias.contiguous(),
            total,
            y,
            rows,
            channels,
            eps,
            tile_rows,
            tile_columns,
            enable_fp_fusion=True,
        )
        ctx.save_for_backward(total, weight)
        ctx.eps = eps
        return total, y

    @staticmethod
    def compute_gradients(
        ctx: Any, saved: Any, dsum: Tensor, dy: Tensor
    ) -> tuple[Tensor | None, ...]:
        total, weight = saved
        rows, channels, tile_rows, tile_columns = _measure(total)
        is_trained = any(ctx.needs_input_grad[2:4])
        tiles_per_part = count_tiles(count_tiles(rows, tile_rows), _PROGRAMS) if is_trained else 1
        parts = count_tiles(rows, tiles_per_part * tile_rows)
        sums = total.new_empty((parts, 2, channels), dtype=torch.float32) if is_trained else None
        dx = torch.empty_like(total)
        _add_layer_norm_backward[(parts,)](
            total,
            weight,
            dsum.contiguous(),
            dy.contiguous(),
            dx,
            sums,
            rows,
            tiles_per_part * tile_rows,
            channels,
            ctx.eps,
            tile_rows,
            tile_columns,
            enable_fp_fusion=True,
        )
        dweight, dbias = (None, None) if sums is None else sums.sum(dim=0)
        return dx, dx if ctx.needs_input_grad[1] else None, dweight, dbias, None


def add_layer_norm(
    x: Tensor, update: Tensor | None, weight: Tensor, bias: Tensor, eps: float
) -> tuple[Tensor, Tensor] | None:
    """Compute `models.ops.add_layer_norm`."""
    channels = x.shape[-1]
    if channels > _TILE_SIZE or not weight.shape == bias.shape == (channels,):
        return None
    if update is not None and (update.shape != x.shape or update.dtype != x.dtype):
        return None
    result: tuple[Tensor, Tensor] = _AddLayerNorm.run(x, update, weight, bias, eps)
    return result


def _measure(x: Tensor) -> tuple[int, int, int, int]:
    """Return the rows and the channels of x, and those of a tile."""
    channels = x.shape[-1]
    tile_columns = round_up_to_power_of_2(channels)
    return x.numel() // channels, channels, _TILE_SIZE // tile_columns, tile_columns
