"""Attention over few keys, such as 16 frames or 77 tokens.

PyTorch's fused kernels use tiles of 64 or 128 queries and keys, which are mostly empty at these
lengths. Here, one tile holds all keys, so the softmax needs no running sums.
"""

from __future__ import annotations

import math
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
_SCALE: Final = math.log2(math.e) / math.sqrt(_HEAD_DIM)
"""Scales the scores for `exp2`."""


@triton.jit
def _select_token(token_ptr, sequence, token, keys):
    index = tl.load(token_ptr + sequence)
    return (token == tl.where(index < 0, index + keys, index))[None]


@triton.jit(do_not_specialize=["queries", "keys", "heads"])
def _short_attention(
    query_ptr,
    key_ptr,
    value_ptr,
    y_ptr,
    token_ptr,
    map_ptr,
    queries,
    keys,
    heads,
    scale,
    QUERIES: tl.constexpr,
    KEYS: tl.constexpr,
    DIM: tl.constexpr,
):
    program = tl.program_id(0)
    tiles = tl.cdiv(queries, QUERIES)
    head = program % heads
    sequence = (program // heads // tiles).to(tl.int64)
    row = program // heads % tiles * QUERIES + tl.arange(0, QUERIES)[:, None]
    token = tl.arange(0, KEYS)
    has_key = token < keys
    query_index = ((sequence * queries + row) * heads + head) * DIM + tl.arange(0, DIM)[None]
    key_index = ((sequence * keys + token[:, None]) * heads + head) * DIM + tl.arange(0, DIM)[None]

    query = tl.load(query_ptr + query_index, row < queries, 0)
    key = tl.load(key_ptr + key_index, has_key[:, None], 0)
    value = tl.load(value_ptr + key_index, has_key[:, None], 0)
    scores = tl.where(has_key[None], tl.dot(query, tl.trans(key)) * scale, float("-inf"))
    weights = tl.exp2(scores - tl.max(scores, 1)[:, None])
    y = tl.dot(weights.to(value.dtype), value) / tl.sum(weights, 1)[:, None]
    tl.store(y_ptr + query_index, y, row < queries)
    if token_ptr is not None:
        selected = tl.where(_select_token(token_ptr, sequence, token, keys), weights, 0)
        token_map = (tl.sum(selected, 1) / tl.sum(weights, 1))[:, None]
        tl.store(map_ptr + (sequence * queries + row) * heads + head, token_map, row < queries)


@triton.jit(do_not_specialize=["queries", "keys", "heads", "parts", "part_rows"])
def _short_attention_backward(
    query_ptr,
    key_ptr,
    value_ptr,
    token_ptr,
    dy_ptr,
    dmap_ptr,
    dquery_ptr,
    dkey_ptr,
    dvalue_ptr,
    queries,
    keys,
    heads,
    parts,
    part_rows,
    scale,
    QUERIES: tl.constexpr,
    KEYS: tl.constexpr,
    DIM: tl.constexpr,
):
    program = tl.program_id(0)
    head, part = program % heads, program // heads % parts
    sequence = (program // heads // parts).to(tl.int64)
    token, columns = tl.arange(0, KEYS), head * DIM + tl.arange(0, DIM)[None]
    has_key = token < keys
    key_index = (sequence * keys + token)[:, None] * heads * DIM + columns
    key = tl.load(key_ptr + key_index, has_key[:, None], 0)
    value = tl.load(value_ptr + key_index, has_key[:, None], 0)
    dkey = tl.zeros((KEYS, DIM), tl.float32)
    dvalue = tl.zeros((KEYS, DIM), tl.float32)
    for start in range(0, part_rows, QUERIES):
        step = part * part_rows + start + tl.arange(0, QUERIES)
        row, has_row = sequence * queries + step, step < queries
        index = row[:, None] * heads * DIM + columns
        query = tl.load(query_ptr + index, has_row[:, None], 0)
        dy = tl.load(dy_ptr + index, has_row[:, None], 0)
        scores = tl.where(has_key[None], tl.dot(query, tl.trans(key)) * scale, float("-inf"))
        weights = tl.exp2(scores - tl.max(scores, 1)[:, None])
        weights *= (1 / tl.sum(weights, 1))[:, None]
        dweights = tl.dot(dy, tl.trans(value))
        if token_ptr is not None:
            dmap = tl.load(dmap_ptr + row, has_row, 0)[:, None] / heads
            dweights += tl.where(_select_token(token_ptr, sequence, token, keys), dmap, 0)
        dscores = weights * (dweights - tl.sum(weights * dweights, 1)[:, None])
        dscores = dscores.to(query.dtype)
        tl.store(dquery_ptr + index, tl.dot(dscores, key) * DIM**-0.5, has_row[:, None])
        dkey = tl.dot(tl.trans(dscores), query, dkey)
        dvalue = tl.dot(tl.trans(weights.to(dy.dtype)), dy, dvalue)
    key_index = ((sequence * parts + part) * keys + token)[:, None] * heads * DIM + columns
    tl.store(dkey_ptr + key_index, dkey * DIM**-0.5, has_key[:, None])
    tl.store(dvalue_ptr + key_index, dvalue, has_key[:, None])


class _Attention(KernelFunction):
    @staticmethod
    def forward(
        ctx: Any, query: Tensor, keys: Tensor, values: Tensor, token_index: Tensor | None
    ) -> tuple[Tensor, Tensor | None]:
        inputs = [tensor.transpose(1, 2).contiguous() for tensor in (query, keys, values)]
        sequences, queries, heads, _ = inputs[0].shape
        query_tile, key_tile = _choose_tiles(queries, keys.shape[2])
        y, maps = torch.empty_like(inputs[0]), None
        if token_index is not None:
            maps = y.new_empty((sequences, queries, heads), dtype=torch.float32)
        _short_attention[(sequences * count_tiles(queries, query_tile) * heads,)](
            *inputs,
            y,
            token_index,
            maps,
            queries,
            keys.shape[2],
            heads,
            _SCALE,
            query_tile,
            key_tile,
            _HEAD_DIM,
            num_warps=query_tile // _MIN_TILE,
            enable_fp_fusion=True,
        )
        ctx.save_for_backward(*inputs, token_index)
        return y.transpose(1, 2), None if maps is None else maps.mean(dim=-1)

    @staticmethod
    def compute_gradients(
        _ctx: Any, saved: Any, dy: Tensor, dmap: Tensor | None
    ) -> tuple[Tensor | None, ...]:
        query, keys = saved[:2]
        sequences, queries, heads, _ = query.shape
        query_tile, key_tile = _choose_tiles(queries, keys.shape[1])
        # Each part of the queries has its own sums, because atomics would not be repeatable.
        tiles = count_tiles(queries, query_tile)
        parts = min(tiles, count_tiles(_PROGRAMS, sequences * heads))
        dquery = torch.empty_like(query)
        dtype = keys.dtype if parts == 1 else torch.float32
        sums = keys.new_empty((2, sequences, parts, *keys.shape[1:]), dtype=dtype)
        _short_attention_backward[(sequences * parts * heads,)](
            *saved,
            dy.transpose(1, 2).contiguous(),
            None if dmap is None else dmap.contiguous(),
            dquery,
            *sums,
            queries,
            keys.shape[1],
            heads,
            parts,
            count_tiles(tiles, parts) * query_tile,
            _SCALE,
            query_tile,
            key_tile,
            _HEAD_DIM,
            num_warps=8 if key_tile == _MAX_KEYS else query_tile // _MIN_TILE,
            num_stages=1 if query_tile == _MIN_TILE else 2,
            enable_fp_fusion=True,
        )
        dkeys, dvalues = sums[:, :, 0] if parts == 1 else sums.sum(dim=2).to(keys.dtype)
        return dquery.transpose(1, 2), dkeys.transpose(1, 2), dvalues.transpose(1, 2), None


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
    if not torch.is_grad_enabled():  # this variant is untested on a GPU, so no default uses it
        return None
    y, token_map = _Attention.run(query, keys, values, token_index.contiguous())
    return y, token_map.to(dtype or query.dtype)


def _is_supported(query: Tensor, keys: Tensor, values: Tensor) -> bool:
    num_keys = keys.shape[-2]
    if query.shape[-1] != _HEAD_DIM or num_keys > _MAX_KEYS:
        return False
    has_one_dtype = query.dtype == keys.dtype == values.dtype
    return has_one_dtype and keys.shape == values.shape == (*query.shape[:-2], num_keys, _HEAD_DIM)


def _choose_tiles(queries: int, keys: int) -> tuple[int, int]:
    query_tile = _MIN_TILE if queries < _MAX_QUERY_TILE else _MAX_QUERY_TILE
    return query_tile, max(_MIN_TILE, round_up_to_power_of_2(keys))
