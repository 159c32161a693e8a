"""Group norm with an optional offset and SiLU, for channels-last activations.

A norm over a whole clip has only one reduction per group, which cannot fill a GPU. The first kernel
therefore sums each channel over a part of the rows, the second turns these sums into a scale and a
shift per channel, and the third applies them. No step uses atomics, so results are repeatable.
"""

from __future__ import annotations

from typing import Final

import torch
import triton
import triton.language as tl
from torch import Tensor

from demo_t2v.kernels.tiles import count_tiles

_TILE: Final = 64
"""The rows and the channels that a program loads at a time."""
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
    x = x.movedim(1, -1).contiguous()
    rows = x.numel() // (samples * channels)
    blocks, tiles = count_tiles(channels, _TILE), count_tiles(rows, _TILE)
    parts = min(_MAX_PARTS, count_tiles(_PROGRAMS, samples * blocks), tiles)
    part_rows = count_tiles(tiles, parts) * _TILE

    sums = x.new_empty((samples, parts, 2, channels), dtype=torch.float32)
    _sum_channels[(samples * parts * blocks,)](x, sums, rows, channels, parts, part_rows, _TILE)
    affine = x.new_empty((samples, 2, channels), dtype=torch.float32)
    _compute_affine[(samples * groups,)](
        x,
        sums,
        None if offset is None else offset.contiguous(),
        weight.contiguous(),
        bias.contiguous(),
        affine,
        rows,
        channels,
        parts,
        width,
        channels if offset is not None and offset.ndim == 2 else 0,
        eps,
        _MAX_PARTS,
        _MAX_GROUP_WIDTH,
    )
    y = torch.empty_like(x)
    _apply_affine[(samples * tiles * blocks,)](x, affine, y, rows, channels, int(silu), _TILE)
    return y.movedim(-1, 1)
