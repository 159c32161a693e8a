"""Attention over few keys, such as 16 frames or 77 tokens.

PyTorch's fused kernels use tiles of 64 or 128 queries and keys, which are mostly empty at these
lengths. Here, one tile holds all keys, so the softmax needs no running sums.

The kernels read tensors of shape (N, T, S, heads, D), and attend along T at each of the S
positions. Attention across frames thus needs no transposition.
"""

from __future__ import annotations

from typing import Any, Final

import torch
import triton
import triton.language as tl
from torch import Tensor

from demo_t2v.kernels.gradients import KernelFunction
from demo_t2v.kernels.tiles import count_tiles, round_up_to_power_of_2

_MAX_KEYS: Final = 128
_HEAD_DIM: Final = 64
_MIN_TILE: Final = 16
"""The smallest size that `tl.dot` accepts. One warp computes this many queries."""
_MAX_QUERY_TILE: Final = 64
_PROGRAMS: Final = 512
"""The number of programs with which the backward pass keeps a large GPU busy."""
_SIZES: Final = ["queries", "keys", "positions", "heads"]


@triton.jit
def _locate(parts, positions, heads):
    """Return this program's sequence, part of the queries, position and head."""
    program = tl.program_id(0)
    sequence = (program // heads // positions // parts).to(tl.int64)
    part = program // heads // positions % parts
    return sequence, part, program // heads % positions, program % heads


@triton.jit
def _compute_weights(query, key, has_key, scale):
    """Return the softmax's numerators and the inverse of their sums."""
    scores = tl.dot(query, tl.trans(key)) * (scale * 1.4426950408889634)
    scores = tl.where(has_key[None], scores, float("-inf"))
    weights = tl.exp2(scores - tl.max(scores, 1)[:, None])
    return weights, 1 / tl.sum(weights, 1)


@triton.jit
def _select_token(token_ptr, sequence, token, keys):
    index = tl.load(token_ptr + sequence)
    return (token == tl.where(index < 0, index + keys, index))[None]


@triton.jit(do_not_specialize=_SIZES)
def _attend(
    query_ptr,
    key_ptr,
    value_ptr,
    token_ptr,
    y_ptr,
    map_ptr,
    query_stride,
    key_stride,
    queries,
    keys,
    positions,
    heads,
    scale,
    QUERIES: tl.constexpr,
    KEYS: tl.constexpr,
    DIM: tl.constexpr,
):
    sequence, tile, position, head = _locate(tl.cdiv(queries, QUERIES), positions, heads)
    step = tile * QUERIES + tl.arange(0, QUERIES)
    row, has_row = (sequence * queries + step) * positions + position, step < queries
    token, columns = tl.arange(0, KEYS), head * DIM + tl.arange(0, DIM)[None]
    key_index = ((sequence * keys + token) * positions + position)[:, None] * key_stride + columns

    query = tl.load(query_ptr + row[:, None] * query_stride + columns, has_row[:, None], 0)
    key = tl.load(key_ptr + key_index, (token < keys)[:, None], 0)
    value = tl.load(value_ptr + key_index, (token < keys)[:, None], 0)
    weights, factor = _compute_weights(query, key, token < keys, scale)
    y = tl.dot(weights.to(value.dtype), value) * factor[:, None]
    tl.store(y_ptr + row[:, None] * heads * DIM + columns, y, has_row[:, None])
    if token_ptr is not None:
        selected = tl.where(_select_token(token_ptr, sequence, token, keys), weights, 0)
        tl.store(map_ptr + row * heads + head, tl.sum(selected, 1) * factor, has_row)


@triton.jit(do_not_specialize=[*_SIZES, "parts", "part_rows"])
def _attend_backward(
    query_ptr,
    key_ptr,
    value_ptr,
    token_ptr,
    dy_ptr,
    dmap_ptr,
    dquery_ptr,
    dkey_ptr,
    dvalue_ptr,
    query_stride,
    key_stride,
    queries,
    keys,
    positions,
    heads,
    parts,
    part_rows,
    scale,
    QUERIES: tl.constexpr,
    KEYS: tl.constexpr,
    DIM: tl.constexpr,
):
    sequence, part, position, head = _locate(parts, positions, heads)
    token, columns = tl.arange(0, KEYS), head * DIM + tl.arange(0, DIM)[None]
    has_key = token < keys
    key_index = ((sequence * keys + token) * positions + position)[:, None] * key_stride + columns
    key = tl.load(key_ptr + key_index, has_key[:, None], 0)
    value = tl.load(value_ptr + key_index, has_key[:, None], 0)
    dkey = tl.zeros((KEYS, DIM), tl.float32)
    dvalue = tl.zeros((KEYS, DIM), tl.float32)
    for start in range(0, part_rows, QUERIES):
        step = part * part_rows + start + tl.arange(0, QUERIES)
        row, has_row = (sequence * queries + step) * positions + position, step < queries
        index = row[:, None] * heads * DIM + columns
        query = tl.load(query_ptr + row[:, None] * query_stride + columns, has_row[:, None], 0)
        dy = tl.load(dy_ptr + index, has_row[:, None], 0)
        weights, factor = _compute_weights(query, key, has_key, scale)
        weights *= factor[:, None]
        dweights = tl.dot(dy, tl.trans(value))
        if token_ptr is not None:
            dmap = tl.load(dmap_ptr + row, has_row, 0)[:, None] / heads
            dweights += tl.where(_select_token(token_ptr, sequence, token, keys), dmap, 0)
        dscores = weights * (dweights - tl.sum(weights * dweights, 1)[:, None])
        dscores = dscores.to(query.dtype)
        tl.store(dquery_ptr + index, tl.dot(dscores, key) * scale, has_row[:, None])
        dkey = tl.dot(tl.trans(dscores), query, dkey)
        dvalue = tl.dot(tl.trans(weights.to(dy.dtype)), dy, dvalue)
    key_row = ((sequence * parts + part) * keys + token) * positions + position
    key_index = key_row[:, None] * heads * DIM + columns
    tl.store(dkey_ptr + key_index, dkey * scale, has_key[:, None])
    tl.store(dvalue_ptr + key_index, dvalue, has_key[:, None])


class _Attention(KernelFunction):
    """Takes and returns tensors with the head before the sequence, like `models.ops`."""

    @staticmethod
    def forward(
        ctx: Any, query: Tensor, keys: Tensor, values: Tensor, token_index: Tensor | None
    ) -> tuple[Tensor, Tensor | None]:
        query, keys, values = _as_rows(query), _as_rows(keys), _as_rows(values)
        if keys.stride() != values.stride():
            keys, values = keys.contiguous(), values.contiguous()
        sizes, query_tile, key_tile = _measure(query, keys)
        queries, _, positions, heads = sizes
        y = query.new_empty(query.shape)
        maps = None
        if token_index is not None:
            maps = query.new_empty(query.shape[:-1], dtype=torch.float32)
        _attend[(len(query) * count_tiles(queries, query_tile) * positions * heads,)](
            query,
            keys,
            values,
            token_index,
            y,
            maps,
            _get_row_stride(query),
            _get_row_stride(keys),
            *sizes,
            _HEAD_DIM**-0.5,
            query_tile,
            key_tile,
            _HEAD_DIM,
            num_warps=query_tile // _MIN_TILE,
        )
        ctx.save_for_backward(query, keys, values, token_index)
        return y.movedim(1, -2), None if maps is None else maps.mean(dim=-1)

    @staticmethod
    def compute_gradients(
        _ctx: Any, saved: Any, dy: Tensor, dmap: Tensor | None
    ) -> tuple[Tensor | None, ...]:
        query, keys, values, token_index = saved
        sizes, query_tile, key_tile = _measure(query, keys)
        queries, _, positions, heads = sizes
        # Each part of the queries has its own sums, because atomics would not be repeatable.
        tiles, groups = count_tiles(queries, query_tile), len(query) * positions * heads
        parts = min(tiles, count_tiles(_PROGRAMS, groups))
        dquery = query.new_empty(query.shape)
        dtype = keys.dtype if parts == 1 else torch.float32
        sums = keys.new_empty((2, len(keys), parts, *keys.shape[1:]), dtype=dtype)
        _attend_backward[(groups * parts,)](
            query,
            keys,
            values,
            token_index,
            dy.movedim(-2, 1).contiguous(),
            None if dmap is None else dmap.contiguous(),
            dquery,
            *sums,
            _get_row_stride(query),
            _get_row_stride(keys),
            *sizes,
            parts,
            count_tiles(tiles, parts) * query_tile,
            _HEAD_DIM**-0.5,
            query_tile,
            key_tile,
            _HEAD_DIM,
            num_warps=8 if key_tile == _MAX_KEYS else query_tile // _MIN_TILE,
            num_stages=1 if query_tile == _MIN_TILE else 2,
        )
        dkeys, dvalues = sums[:, :, 0] if parts == 1 else sums.sum(dim=2).to(keys.dtype)
        return dquery.movedim(1, -2), dkeys.movedim(1, -2), dvalues.movedim(1, -2), None


def short_attention(query: Tensor, keys: Tensor, values: Tensor) -> Tensor | None:
    """Compute `models.ops.short_attention`."""
    if not _is_supported(query, keys, values):
        return None
    y: Tensor = _Attention.run(query, keys, values, None)[0]
    return y


def attention_with_map(
    query: Tensor, keys: Tensor, values: Tensor, token_index: Tensor, dtype: torch.dtype | None
) -> tuple[Tensor, Tensor] | None:
    """Compute `models.ops.attention_with_map`."""
    if not _is_supported(query, keys, values) or token_index.shape != (len(query),):
        return None
    y, token_map = _Attention.run(query, keys, values, token_index.contiguous())
    return y, token_map.to(dtype or query.dtype)


def _is_supported(query: Tensor, keys: Tensor, values: Tensor) -> bool:
    num_keys = keys.shape[-2]
    if query.shape[-1] != _HEAD_DIM or num_keys > _MAX_KEYS:
        return False
    has_one_dtype = query.dtype == keys.dtype == values.dtype
    return has_one_dtype and keys.shape == values.shape == (*query.shape[:-2], num_keys, _HEAD_DIM)


def _as_rows(x: Tensor) -> Tensor:
    """Turn x (N, ..., heads, T, D) into (N, T, ..., heads, D), with evenly spaced rows of heads.

    The rows may have gaps, as in a third of a joint projection.
    """
    x = x.movedim(-2, 1)
    if x.is_contiguous():
        return x
    rows = x.reshape(-1, x.shape[-2] * _HEAD_DIM)
    return (rows if rows.stride(1) == 1 else rows.contiguous()).view(x.shape)


def _get_row_stride(x: Tensor) -> int:
    width = x.shape[-2] * _HEAD_DIM
    return width if x.is_contiguous() else x.view(-1, width).stride(0)


def _measure(query: Tensor, keys: Tensor) -> tuple[tuple[int, int, int, int], int, int]:
    """Return the values of `_SIZES`, and the tile sizes of the queries and the keys."""
    queries, num_keys = query.shape[1], keys.shape[1]
    sizes = queries, num_keys, query.shape[2:-2].numel(), query.shape[-2]
    query_tile = _MIN_TILE if queries < _MAX_QUERY_TILE else _MAX_QUERY_TILE
    return sizes, query_tile, max(_MIN_TILE, round_up_to_power_of_2(num_keys))
