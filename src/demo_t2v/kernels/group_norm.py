"""Group norm with an optional offset and SiLU, for channels-last activations.

A norm over a whole clip has only one reduction per group, which cannot fill a GPU. The first kernel
therefore sums each channel over a part of the rows, the second turns these sums into a scale and a
shift per channel, and the third applies them. No step uses atomics, so results are repeatable.
The backward pass has the same three steps.
"""

from __future__ import annotations

from typing import Any, Final

import torch
import triton
import triton.language as tl
from torch import Tensor

from demo_t2v.kernels.gradients import KernelFunction
from demo_t2v.kernels.tiles import count_tiles

_TILE: Final = 64
"""The rows and the channels that a program loads at a time."""
_BACKWARD_ROWS: Final = 32
"""The rows that a program of the backward pass loads at a time, since it holds more values."""
_MAX_PARTS: Final = 64
_MAX_GROUP_WIDTH: Final = 128
_PROGRAMS: Final = 1024
"""The number of programs that keeps a large GPU busy."""


@triton.jit(do_not_specialize=["rows", "parts", "part_rows"])
def _sum_channels(x_ptr, sums_ptr, rows, channels, parts, part_rows, TILE: tl.constexpr):
    program = tl.program_id(0).to(tl.int64)
    blocks = tl.cdiv(channels, TILE)
    part = program // blocks % parts
    sample = program // blocks // parts
    columns = (program % blocks).to(tl.int32) * TILE + tl.arange(0, TILE)
    has_column = columns < channels
    x_ptr += sample * rows * channels + columns
    # Sums of the differences to the first row do not cancel if the mean is large.
    origin = tl.load(x_ptr, has_column, 0).to(tl.float32)
    total = tl.zeros((TILE, TILE), tl.float32)
    squares = tl.zeros((TILE, TILE), tl.float32)
    for start in range(0, part_rows, TILE):
        row = part * part_rows + start + tl.arange(0, TILE)
        mask = (row < rows)[:, None] & has_column[None]
        x = tl.load(x_ptr[None] + row[:, None] * channels, mask, 0).to(tl.float32)
        x = tl.where(mask, x - origin[None], 0)
        total += x
        squares += x * x
    sums_ptr += (sample * parts + part) * 2 * channels + columns
    tl.store(sums_ptr, tl.sum(total, 0), has_column)
    tl.store(sums_ptr + channels, tl.sum(squares, 0), has_column)


@triton.jit(do_not_specialize=["rows", "parts", "width", "offset_stride"])
def _compute_affine(
    x_ptr,
    sums_ptr,
    offset_ptr,
    weight_ptr,
    bias_ptr,
    affine_ptr,
    statistics_ptr,
    rows,
    channels,
    parts,
    width,
    offset_stride,
    eps,
    PARTS: tl.constexpr,
    WIDTH: tl.constexpr,
):
    program = tl.program_id(0).to(tl.int64)
    groups = channels // width
    sample = program // groups
    columns = program % groups * width + tl.arange(0, WIDTH)
    in_group = tl.arange(0, WIDTH) < width
    part = tl.arange(0, PARTS)
    mask = (part < parts)[:, None] & in_group[None]
    sums_ptr += (sample * parts + part[:, None]) * 2 * channels + columns[None]
    difference = tl.sum(tl.load(sums_ptr, mask, 0), 0) / rows
    variances = tl.sum(tl.load(sums_ptr + channels, mask, 0), 0) / rows - difference * difference
    offset = tl.zeros((WIDTH,), tl.float32)
    if offset_ptr is not None:
        offset += tl.load(offset_ptr + sample * offset_stride + columns, in_group, 0).to(tl.float32)
    origin = tl.load(x_ptr + sample * rows * channels + columns, in_group, 0).to(tl.float32)
    means = origin + difference + offset
    mean = tl.sum(means) / width
    variance = tl.sum(tl.where(in_group, variances + (means - mean) * (means - mean), 0)) / width
    scale = tl.load(weight_ptr + columns, in_group, 0).to(tl.float32)
    scale *= tl.rsqrt(tl.maximum(variance, 0) + eps)
    shift = tl.load(bias_ptr + columns, in_group, 0).to(tl.float32) + (offset - mean) * scale
    affine_ptr += sample * 2 * channels + columns
    tl.store(affine_ptr, scale, in_group)
    tl.store(affine_ptr + channels, shift, in_group)
    if statistics_ptr is not None:
        statistics_ptr += sample * 2 * channels + columns
        tl.store(statistics_ptr, mean - offset, in_group)
        tl.store(statistics_ptr + channels, tl.rsqrt(tl.maximum(variance, 0) + eps), in_group)


@triton.jit(do_not_specialize=["rows", "has_silu"])
def _apply_affine(x_ptr, affine_ptr, y_ptr, rows, channels, has_silu, TILE: tl.constexpr):
    program = tl.program_id(0)
    blocks = tl.cdiv(channels, TILE)
    tiles = tl.cdiv(rows, TILE)
    sample = (program // blocks // tiles).to(tl.int64)
    columns = program % blocks * TILE + tl.arange(0, TILE)
    row = program // blocks % tiles * TILE + tl.arange(0, TILE)
    mask = (row < rows)[:, None] & (columns < channels)[None]
    affine_ptr += sample * 2 * channels + columns
    index = (sample * rows + row)[:, None] * channels + columns[None]
    y = tl.load(x_ptr + index, mask, 0).to(tl.float32)
    y *= tl.load(affine_ptr, columns < channels, 0)[None]
    y += tl.load(affine_ptr + channels, columns < channels, 0)[None]
    if has_silu:
        y *= tl.sigmoid(y)
    tl.store(y_ptr + index, y, mask)


@triton.jit
def _load_gradient(
    x_ptr, dy_ptr, affine_ptr, statistics_ptr, sample, row, columns, rows, channels, has_silu
):
    """Return a tile's index and mask, its normalized values, and the gradient before SiLU."""
    has_column = columns < channels
    mask = (row < rows)[:, None] & has_column[None]
    index = (sample * rows + row)[:, None] * channels + columns[None]
    channel = sample * 2 * channels + columns
    x = tl.load(x_ptr + index, mask, 0).to(tl.float32)
    dy = tl.load(dy_ptr + index, mask, 0).to(tl.float32)
    y = x * tl.load(affine_ptr + channel, has_column, 0)[None]
    y += tl.load(affine_ptr + channel + channels, has_column, 0)[None]
    if has_silu:
        gate = tl.sigmoid(y)
        dy *= gate * (1 + y * (1 - gate))
    z = x - tl.load(statistics_ptr + channel, has_column, 0)[None]
    z *= tl.load(statistics_ptr + channel + channels, has_column, 0)[None]
    return index, mask, tl.where(mask, z, 0), dy


@triton.jit(do_not_specialize=["rows", "parts", "part_rows", "has_silu"])
def _sum_gradients(
    x_ptr,
    dy_ptr,
    affine_ptr,
    statistics_ptr,
    sums_ptr,
    rows,
    channels,
    parts,
    part_rows,
    has_silu,
    ROWS: tl.constexpr,
    TILE: tl.constexpr,
):
    program = tl.program_id(0)
    blocks = tl.cdiv(channels, TILE)
    part = program // blocks % parts
    sample = (program // blocks // parts).to(tl.int64)
    columns = program % blocks * TILE + tl.arange(0, TILE)
    dweight = tl.zeros((ROWS, TILE), tl.float32)
    dbias = tl.zeros((ROWS, TILE), tl.float32)
    total = tl.zeros((ROWS, TILE), tl.float32)
    for start in range(0, part_rows, ROWS):
        row = part * part_rows + start + tl.arange(0, ROWS)
        _, _, z, dy = _load_gradient(
            x_ptr,
            dy_ptr,
            affine_ptr,
            statistics_ptr,
            sample,
            row,
            columns,
            rows,
            channels,
            has_silu,
        )
        dweight += dy * z
        dbias += dy
        total += z
    sums_ptr += (sample * parts + part) * 3 * channels + columns
    tl.store(sums_ptr, tl.sum(dweight, 0), columns < channels)
    tl.store(sums_ptr + channels, tl.sum(dbias, 0), columns < channels)
    tl.store(sums_ptr + 2 * channels, tl.sum(total, 0), columns < channels)


@triton.jit(do_not_specialize=["rows", "parts", "width"])
def _compute_gradient_terms(
    sums_ptr,
    affine_ptr,
    terms_ptr,
    rows,
    channels,
    parts,
    width,
    PARTS: tl.constexpr,
    WIDTH: tl.constexpr,
):
    """Store a sample's gradients of the weight, bias and offset, and two terms of that of x."""
    program = tl.program_id(0).to(tl.int64)
    groups = channels // width
    sample = program // groups
    columns = program % groups * width + tl.arange(0, WIDTH)
    in_group = tl.arange(0, WIDTH) < width
    part = tl.arange(0, PARTS)
    mask = (part < parts)[:, None] & in_group[None]
    sums_ptr += (sample * parts + part[:, None]) * 3 * channels + columns[None]
    dweight = tl.sum(tl.load(sums_ptr, mask, 0), 0)
    dbias = tl.sum(tl.load(sums_ptr + channels, mask, 0), 0)
    total = tl.sum(tl.load(sums_ptr + 2 * channels, mask, 0), 0)
    scale = tl.load(affine_ptr + sample * 2 * channels + columns, in_group, 0)
    slope = tl.sum(scale * dweight) / rows / width
    level = tl.sum(scale * dbias) / rows / width
    terms_ptr += sample * 5 * channels + columns
    tl.store(terms_ptr, dweight, in_group)
    tl.store(terms_ptr + channels, dbias, in_group)
    tl.store(terms_ptr + 2 * channels, scale * dbias - slope * total - level * rows, in_group)
    tl.store(terms_ptr + 3 * channels, slope, in_group)
    tl.store(terms_ptr + 4 * channels, level, in_group)


@triton.jit(do_not_specialize=["rows", "has_silu"])
def _apply_gradient_terms(
    x_ptr,
    dy_ptr,
    affine_ptr,
    statistics_ptr,
    terms_ptr,
    dx_ptr,
    rows,
    channels,
    has_silu,
    ROWS: tl.constexpr,
    TILE: tl.constexpr,
):
    program = tl.program_id(0)
    blocks = tl.cdiv(channels, TILE)
    tiles = tl.cdiv(rows, ROWS)
    sample = (program // blocks // tiles).to(tl.int64)
    columns = program % blocks * TILE + tl.arange(0, TILE)
    row = program // blocks % tiles * ROWS + tl.arange(0, ROWS)
    index, mask, z, dy = _load_gradient(
        x_ptr, dy_ptr, affine_ptr, statistics_ptr, sample, row, columns, rows, channels, has_silu
    )
    terms_ptr += sample * 5 * channels + columns
    dx = dy * tl.load(affine_ptr + sample * 2 * channels + columns, columns < channels, 0)[None]
    dx -= z * tl.load(terms_ptr + 3 * channels, columns < channels, 0)[None]
    dx -= tl.load(terms_ptr + 4 * channels, columns < channels, 0)[None]
    tl.store(dx_ptr + index, dx, mask)


class _GroupNorm(KernelFunction):
    @staticmethod
    def forward(
        ctx: Any,
        x: Tensor,
        groups: int,
        weight: Tensor,
        bias: Tensor,
        eps: float,
        offset: Tensor | None,
        silu: bool,
        has_gradients: bool,
    ) -> Tensor:
        x = x.movedim(1, -1).contiguous()
        samples, rows, channels, blocks, parts, part_rows = _measure(x)
        sums = x.new_empty((samples, parts, 2, channels), dtype=torch.float32)
        _sum_channels[(samples * parts * blocks,)](
            x, sums, rows, channels, parts, part_rows, _TILE, enable_fp_fusion=True
        )
        affine = sums.new_empty((samples, 2, channels))
        statistics = torch.empty_like(affine) if has_gradients else None
        has_sample_offsets = offset is not None and offset.ndim == 2
        _compute_affine[(samples * groups,)](
            x,
            sums,
            None if offset is None else offset.contiguous(),
            weight.contiguous(),
            bias.contiguous(),
            affine,
            statistics,
            rows,
            channels,
            parts,
            channels // groups,
            channels if has_sample_offsets else 0,
            eps,
            _MAX_PARTS,
            _MAX_GROUP_WIDTH,
            enable_fp_fusion=True,
        )
        y = torch.empty_like(x)
        grid = (samples * count_tiles(rows, _TILE) * blocks,)
        _apply_affine[grid](x, affine, y, rows, channels, int(silu), _TILE, enable_fp_fusion=True)
        ctx.save_for_backward(x, affine, statistics)
        ctx.options = groups, int(silu), has_sample_offsets
        return y.movedim(-1, 1)

    @staticmethod
    def compute_gradients(ctx: Any, saved: Any, dy: Tensor) -> tuple[Tensor | None, ...]:
        (x, affine, statistics), (groups, silu, has_sample_offsets) = saved, ctx.options
        samples, rows, channels, blocks, parts, part_rows = _measure(x)
        inputs = x, dy.movedim(1, -1).contiguous(), affine, statistics
        tile = _BACKWARD_ROWS, _TILE
        sums = affine.new_empty((samples, parts, 3, channels))
        _sum_gradients[(samples * parts * blocks,)](
            *inputs, sums, rows, channels, parts, part_rows, silu, *tile, enable_fp_fusion=True
        )
        terms = affine.new_empty((samples, 5, channels))
        _compute_gradient_terms[(samples * groups,)](
            sums,
            affine,
            terms,
            rows,
            channels,
            parts,
            channels // groups,
            _MAX_PARTS,
            _MAX_GROUP_WIDTH,
            enable_fp_fusion=True,
        )
        dx = torch.empty_like(x)
        _apply_gradient_terms[(samples * count_tiles(rows, _BACKWARD_ROWS) * blocks,)](
            *inputs, terms, dx, rows, channels, silu, *tile, enable_fp_fusion=True
        )
        dweight = dbias = doffset = None
        if any(ctx.needs_input_grad[2:4]):
            dweight, dbias = terms[:, :2].sum(dim=0)
        if ctx.needs_input_grad[5]:
            doffset = terms[:, 2] if has_sample_offsets else terms[:, 2].sum(dim=0)
        return dx.movedim(-1, 1), None, dweight, dbias, None, doffset, None, None


def group_norm(
    x: Tensor,
    groups: int,
    weight: Tensor,
    bias: Tensor,
    eps: float,
    offset: Tensor | None,
    silu: bool,
) -> Tensor | None:
    """Compute `models.ops.group_norm`, with a channels-last result."""
    samples, channels = x.shape[:2]
    width = channels // groups
    if channels % groups or width > _MAX_GROUP_WIDTH:
        return None
    if not weight.shape == bias.shape == (channels,):
        return None
    if offset is not None and offset.shape not in ((channels,), (samples, channels)):
        return None
    y: Tensor = _GroupNorm.run(x, groups, weight, bias, eps, offset, silu, torch.is_grad_enabled())
    return y


def _measure(x: Tensor) -> tuple[int, int, int, int, int, int]:
    """Return the samples, rows and channels of x, its tiles per row, its parts and their rows."""
    samples, channels = len(x), x.shape[-1]
    rows = x.numel() // (samples * channels)
    blocks, tiles = count_tiles(channels, _TILE), count_tiles(rows, _TILE)
    parts = min(_MAX_PARTS, count_tiles(_PROGRAMS, samples * blocks), tiles)
    return samples, rows, channels, blocks, parts, count_tiles(tiles, parts) * _TILE
