"""Attention over few keys, such as 16 frames or 77 tokens.

PyTorch's fused kernels use tiles of 64 or 128 queries and keys, which are mostly empty at these
lengths. Here, one tile holds all keys, so the softmax needs no running sums.
"""

from __future__ import annotations

import math
from typing import Final

import triton
import triton.language as tl
from torch import Tensor

from demo_t2v.kernels.tiles import count_tiles, round_up_to_power_of_2

_MAX_KEYS: Final = 128
_HEAD_DIM: Final = 64
_MIN_TILE: Final = 16
"""The smallest size that `tl.dot` accepts. One warp computes this many queries."""
_MAX_QUERY_TILE: Final = 64


@triton.jit(do_not_specialize=["queries", "keys", "heads"])
def _short_attention(
    query_ptr,
    key_ptr,
    value_ptr,
    y_ptr,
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


def short_attention(query: Tensor, keys: Tensor, values: Tensor) -> Tensor | None:
    """Compute `models.ops.short_attention`."""
    sequences, heads, num_queries, dim = query.shape
    num_keys = keys.shape[2]
    if dim != _HEAD_DIM or num_keys > _MAX_KEYS:
        return None
    if not keys.shape == values.shape == (sequences, heads, num_keys, dim):
        return None
    query_tile = _MIN_TILE if num_queries < _MAX_QUERY_TILE else _MAX_QUERY_TILE
    y = query.new_empty((sequences, num_queries, heads, dim))
    _short_attention[(sequences * count_tiles(num_queries, query_tile) * heads,)](
        query.transpose(1, 2).contiguous(),
        keys.transpose(1, 2).contiguous(),
        values.transpose(1, 2).contiguous(),
        y,
        num_queries,
        num_keys,
        heads,
        math.log2(math.e) / math.sqrt(dim),
        query_tile,
        max(_MIN_TILE, round_up_to_power_of_2(num_keys)),
        dim,
        num_warps=query_tile // _MIN_TILE,
    )
    return y.transpose(1, 2)
