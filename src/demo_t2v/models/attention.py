"""The three transformer types used in the UNet.

- content: spatial self-attention within a frame, then cross-attention to the content embeddings.
- motion: temporal self-attention at each position, then cross-attention to the motion embeddings.
  DEMO adds this type.
- temporal: two layers of temporal self-attention at each position, as in the base model.

All frames and positions of a sample share the same text embeddings, so cross-attention treats all
of the sample's queries as a single sequence.
"""

from __future__ import annotations

from typing import Final, Literal

import torch
from einops import rearrange
from torch import Tensor, nn
from torch.nn import functional as F

from demo_t2v.models.device_layers import Linear, apply_in_chunks
from demo_t2v.models.kernel_dispatch import get_active_kernels
from demo_t2v.models.ops import (
    AddLayerNorm,
    GroupNorm,
    add_linear,
    attention,
    attention_with_map,
    can_fuse,
    geglu,
    linear_geglu,
)
from demo_t2v.models.weight_copies import get_copy

TransformerKind = Literal["content", "motion", "temporal"]

_FRAMES_FIRST: Final = "b f h w", "b f (h w)"
_POSITIONS_FIRST: Final = "b h w f", "(b h w) f"
"""The orders of a temporal transformer's tokens, and how each groups them into sequences."""


class Attention(nn.Module):
    """Multi-head attention with bias-free query, key and value projections."""

    def __init__(
        self, channels: int, heads: int, head_dim: int, cross_attention_dim: int | None
    ) -> None:
        """Create the layer, which uses self-attention if `cross_attention_dim` is None."""
        super().__init__()
        inner = heads * head_dim
        self.heads = heads
        self.backend: str | None = None
        self.to_q = Linear(channels, inner, bias=False)
        # Text sequences are short, so a matrix multiplication is faster than a convolution.
        kind = Linear if cross_attention_dim is None else nn.Linear
        self.to_k = kind(cross_attention_dim or channels, inner, bias=False)
        self.to_v = kind(cross_attention_dim or channels, inner, bias=False)
        self.to_out = nn.ModuleList([Linear(inner, channels)])  # matches the diffusers key

    def forward(self, x: Tensor, states: Tensor | None = None) -> Tensor:
        """Attend from x (N, T, ..., C) to `states` (N, L, D), or along T if `states` is None."""
        query, keys, values = self._project_qkv(x, states)
        return self._merge_heads(attention(query, keys, values, self.backend))

    def forward_with_attention_map(
        self, x: Tensor, states: Tensor, token_index: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Compute attention and also return the attention map of one token (DEMO, eq. 3).

        Given x (B, T, C) and `token_index` (B,), this method returns the output (B, T, C) and the
        attention map (B, T), averaged over heads. Both are computed from the same softmax.
        """
        query, keys, values = self._project_qkv(x, states)
        dtype = torch.float32 if self.training and not x.is_cpu else None  # as autocast does
        attended, token_map = attention_with_map(query, keys, values, token_index, dtype)
        return self._merge_heads(attended), token_map

    def _project_qkv(self, x: Tensor, states: Tensor | None) -> tuple[Tensor, Tensor, Tensor]:
        """Project the inputs to per-head queries, keys and values."""
        layers = self.to_q, self.to_k, self.to_v
        if states is None and all(map(can_fuse, layers)):
            weight = get_copy(self, lambda: torch.cat([layer.weight for layer in layers]))
            query, keys, values = F.linear(x, weight).chunk(3, dim=-1)
        else:
            states = x if states is None else states
            keys, values, query = self.to_k(states), self.to_v(states), self.to_q(x)
        return self._split_heads(query), self._split_heads(keys), self._split_heads(values)

    def _split_heads(self, x: Tensor) -> Tensor:
        """Reshape (N, T, ..., heads * D) to (N, ..., heads, T, D)."""
        return x.view(*x.shape[:-1], self.heads, -1).movedim(1, -2)

    def _merge_heads(self, x: Tensor) -> Tensor:
        return self.to_out[0](x.movedim(-2, 1).flatten(-2))  # type: ignore[no-any-return]


class GEGLU(nn.Module):
    """A linear projection with a GELU-gated activation (arXiv 2002.05202)."""

    def __init__(self, channels: int, inner: int) -> None:
        super().__init__()
        self.proj = Linear(channels, 2 * inner)

    def forward(self, x: Tensor) -> Tensor:
        """Project x from (..., C) to (..., inner)."""
        if can_fuse(self.proj):
            return linear_geglu(x, self.proj.weight, self.proj.bias)
        return geglu(self.proj(x))


class FeedForward(nn.Module):
    """A GEGLU feed-forward layer with an expansion factor of 4."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        inner = 4 * channels
        gate = GEGLU(channels, inner)
        proj_out = Linear(inner, channels)
        self.net = nn.Sequential(gate, nn.Identity(), proj_out)  # matches the diffusers keys

    def forward(self, x: Tensor, residual: Tensor) -> Tensor:
        """Apply the layer to x (..., C), and add the result to `residual`."""
        gate, _, proj_out = self.net
        if can_fuse(proj_out):
            return add_linear(residual, gate(x), proj_out.weight, proj_out.bias, 1.0)
        return residual + apply_in_chunks(self.net, x)


class TransformerBlock(nn.Module):
    """A transformer block with two attention layers and a feed-forward layer.

    The first attention layer always uses self-attention. The second uses cross-attention, unless
    `cross_attention_dim` is None, in which case it also uses self-attention.
    """

    def __init__(
        self, channels: int, heads: int, head_dim: int, cross_attention_dim: int | None
    ) -> None:
        super().__init__()
        self.norm1 = AddLayerNorm(channels)
        self.attn1 = Attention(channels, heads, head_dim, None)
        self.norm2 = AddLayerNorm(channels)
        self.attn2 = Attention(channels, heads, head_dim, cross_attention_dim)
        self.norm3 = AddLayerNorm(channels)
        self.ff = FeedForward(channels)

    def forward(
        self,
        x: Tensor,
        encoder_hidden_states: Tensor | None,
        token_index: Tensor | None,
        copies: int = 1,
    ) -> tuple[Tensor, Tensor | None]:
        """Apply the block to x (N, T, C), whose N sequences are grouped by sample.

        x can also have shape (B, T, S, C), with a sequence along T at each of S positions.

        `encoder_hidden_states` has shape (B, L, D), where B divides N, and `token_index` has shape
        (B,). For per-frame conditioning, the shapes are (B, T, L, D) and (B, T). If `copies`
        conditions share the input, x holds only N / `copies` sequences, which are repeated after
        the self-attention.

        Returns:
            The output and the attention map of the selected token, which has the shape of x without
            its channels. The map is None if `token_index` is None.
        """
        x, h = self.norm1(x)
        h = self.attn1(h)
        x, h = self.norm2(repeat_batch(x, copies), repeat_batch(h, copies))
        token_map = None
        if encoder_hidden_states is None:
            h = self.attn2(h)
        else:
            h, token_map = self._cross_attention(h, encoder_hidden_states, token_index)
        x, h = self.norm3(x, h)
        return self.ff(h, x), token_map

    def _cross_attention(
        self, x: Tensor, states: Tensor, token_index: Tensor | None
    ) -> tuple[Tensor, Tensor | None]:
        """Run cross-attention with one query sequence per sample, or per frame."""
        if states.ndim == 4 and x.ndim == 3:  # each frame's positions must be adjacent
            frames = rearrange(x, "(b s) f c -> b f s c", b=len(states))
            attended, token_map = self._cross_attention(frames, states, token_index)
            if token_map is not None:
                token_map = rearrange(token_map, "b f s -> (b s) f")
            return rearrange(attended, "b f s c -> (b s) f c"), token_map
        states = states.flatten(0, -3)
        query = x.reshape(len(states), -1, x.shape[-1])
        if token_index is None:
            return self.attn2(query, states).reshape(x.shape), None
        attended, token_map = self.attn2.forward_with_attention_map(
            query, states, token_index.flatten()
        )
        return attended.reshape(x.shape), token_map.reshape(x.shape[:-1])


def repeat_batch(x: Tensor, copies: int) -> Tensor:
    """Concatenate copies of x along the batch dimension, preserving the memory format."""
    return x if copies == 1 else torch.cat([x] * copies)


def frames_to_clips(x: Tensor, num_frames: int) -> Tensor:
    """Reshape (B*F, C, H, W) to a (B, C, F, H*W) view, preserving the memory format.

    With a batch size of 1, a single `rearrange` would produce strides that PyTorch does not
    recognize as channels-last.
    """
    return rearrange(x.flatten(2), "(b f) c s -> b f c s", f=num_frames).transpose(1, 2)


class Transformer(nn.Module):
    """A residual spatial or temporal transformer with group norm and input/output projections."""

    def __init__(
        self,
        kind: TransformerKind,
        channels: int,
        heads: int,
        head_dim: int,
        cross_attention_dim: int,
        groups: int,
    ) -> None:
        super().__init__()
        self.kind = kind
        inner = heads * head_dim
        self.norm = GroupNorm(groups, channels, eps=1e-6)
        self.proj_in = Linear(channels, inner)
        block = TransformerBlock(
            inner, heads, head_dim, None if kind == "temporal" else cross_attention_dim
        )
        self.transformer_blocks = nn.ModuleList([block])
        self.proj_out = Linear(inner, channels)
        # Zero-initialize the output projection so that the transformer starts as the identity.
        nn.init.zeros_(self.proj_out.weight)
        nn.init.zeros_(self.proj_out.bias)

    def forward(
        self,
        x: Tensor,
        num_frames: int,
        encoder_hidden_states: Tensor | None = None,
        token_index: Tensor | None = None,
        strength: float | Tensor = 1.0,
        copies: int = 1,
    ) -> tuple[Tensor, Tensor | None]:
        """Add the transformer's output, scaled by `strength`, to x (B*F, C, H, W).

        `encoder_hidden_states` has shape (B, L, D), or (B, F, L, D) for per-frame conditioning. It
        should be None for temporal transformers, which use only self-attention. If `copies`
        conditions share the input, x holds only B / `copies` samples.

        Returns:
            The output and an attention map. If this is a motion transformer and `token_index` (B,)
            is given, the map (B, H, W, F) holds the attention to that token, averaged over heads.
            Otherwise, the map is None.
        """
        height, width = x.shape[2:]
        if self.kind == "content":
            order, sequences = "b f h w", "(b f) (h w)"
            h = rearrange(self.norm(x), "n c h w -> n (h w) c")
        else:
            # PyTorch needs each position's frames to be adjacent, but the kernels do not.
            order, sequences = _FRAMES_FIRST if get_active_kernels() else _POSITIONS_FIRST
            h = self.norm(frames_to_clips(x, num_frames))  # as in the base model, across frames
            h = rearrange(h, f"b c f (h w) -> {sequences} c", h=height)
        h, token_map = self.transformer_blocks[0](
            self.proj_in(h), encoder_hidden_states, token_index, copies
        )
        sizes = {"f": num_frames, "h": height, "w": width}
        if token_map is not None:
            token_map = rearrange(token_map, f"{sequences} -> b h w f", **sizes)
        # These reshapes are views, so the sum reads h without a copy and keeps x's memory format.
        h = rearrange(h, f"{sequences} c -> {order} c", **sizes)
        x = rearrange(repeat_batch(x, copies), f"(b f) c h w -> {order} c", **sizes)
        return rearrange(self._add_output(x, h, strength), f"{order} c -> (b f) c h w"), token_map

    def _add_output(self, x: Tensor, h: Tensor, strength: float | Tensor) -> Tensor:
        """Project h (B, ..., C'), and add it to x (B, ..., C), scaled by `strength`."""
        if isinstance(strength, Tensor):
            h = self.proj_out(h)
            return x + h * strength.to(h.dtype).view(-1, 1, 1, 1, 1)
        if can_fuse(self.proj_out):
            return add_linear(x, h, self.proj_out.weight, self.proj_out.bias, strength)
        return torch.add(x, self.proj_out(h), alpha=strength)
