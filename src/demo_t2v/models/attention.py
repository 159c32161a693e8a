"""The three transformer types used in the UNet.

- content: spatial self-attention within a frame, then cross-attention to the content embeddings.
- motion: temporal self-attention at each position, then cross-attention to the motion embeddings.
  DEMO adds this type.
- temporal: two layers of temporal self-attention at each position, as in the base model.

All frames and positions of a sample share the same text embeddings, so cross-attention treats all
of the sample's queries as a single sequence.
"""

from __future__ import annotations

from typing import Literal

import torch
from einops import rearrange
from torch import Tensor, nn

from demo_t2v.models.device_layers import Linear, apply_in_chunks
from demo_t2v.models.ops import AddLayerNorm, GroupNorm, attention, attention_with_map, geglu

TransformerKind = Literal["content", "motion", "temporal"]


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
        """Attend from x (N, T, C) to `states` (N, L, D), or to x itself if `states` is None."""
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
        states = x if states is None else states
        keys = self._split_heads(self.to_k(states))
        values = self._split_heads(self.to_v(states))
        return self._split_heads(self.to_q(x)), keys, values

    def _split_heads(self, x: Tensor) -> Tensor:
        return rearrange(x, "n t (h d) -> n h t d", h=self.heads)

    def _merge_heads(self, x: Tensor) -> Tensor:
        return self.to_out[0](rearrange(x, "n h t d -> n t (h d)"))  # type: ignore[no-any-return]


class GEGLU(nn.Module):
    """A linear projection with a GELU-gated activation (arXiv 2002.05202)."""

    def __init__(self, channels: int, inner: int) -> None:
        super().__init__()
        self.proj = Linear(channels, 2 * inner)

    def forward(self, x: Tensor) -> Tensor:
        """Project x from (..., C) to (..., inner)."""
        return geglu(self.proj(x))


class FeedForward(nn.Module):
    """A GEGLU feed-forward layer with an expansion factor of 4."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        inner = 4 * channels
        gate = GEGLU(channels, inner)
        proj_out = Linear(inner, channels)
        self.net = nn.Sequential(gate, nn.Identity(), proj_out)  # matches the diffusers keys

    def forward(self, x: Tensor) -> Tensor:
        """Apply the layer to x (..., C)."""
        return apply_in_chunks(self.net, x)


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

        `encoder_hidden_states` has shape (B, L, D), where B divides N, and `token_index` has shape
        (B,). For per-frame conditioning, the shapes are (B, T, L, D) and (B, T). If `copies`
        conditions share the input, x holds only N / `copies` sequences, which are repeated after
        the self-attention.

        Returns:
            The output (N, T, C) and the attention map (B, N/B*T) of the selected token. The map is
            None if `token_index` is None.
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
        return x + self.ff(h), token_map

    def _cross_attention(
        self, x: Tensor, states: Tensor, token_index: Tensor | None
    ) -> tuple[Tensor, Tensor | None]:
        """Run cross-attention with one query sequence per sample, or per frame."""
        batch = len(states)
        frames = x.shape[1]
        per_frame = states.ndim == 4
        if per_frame:
            query = rearrange(x, "(b s) f c -> (b f) s c", b=batch)
            states = states.flatten(0, 1)
        else:
            query = x.reshape(batch, -1, x.shape[-1])  # (B, N/B*T, C)
        token_map = None
        if token_index is None:
            attended = self.attn2(query, states)
        else:
            attended, token_map = self.attn2.forward_with_attention_map(
                query, states, token_index.flatten()
            )
        if not per_frame:
            return attended.reshape(x.shape), token_map
        if token_map is not None:
            token_map = rearrange(token_map, "(b f) s -> b (s f)", f=frames)
        return rearrange(attended, "(b f) s c -> (b s) f c", f=frames), token_map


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
            h = rearrange(self.norm(x), "n c h w -> n (h w) c")
        else:  # as in the base model, group norm statistics span all frames
            h = self.norm(frames_to_clips(x, num_frames))
            h = rearrange(h, "b c f s -> (b s) f c")
        h, token_map = self.transformer_blocks[0](
            self.proj_in(h), encoder_hidden_states, token_index, copies
        )
        h = self.proj_out(h)
        # These reshapes are views, so the sum reads h without a copy and keeps x's memory format.
        if self.kind == "content":
            h = rearrange(h, "(b f) (h w) c -> b f c h w", f=num_frames, h=height)
        else:
            h = rearrange(h, "(b h w) f c -> b f c h w", h=height, w=width)
        if token_map is not None:
            token_map = rearrange(token_map, "b (h w f) -> b h w f", h=height, w=width)
        clips = rearrange(repeat_batch(x, copies), "(b f) c h w -> b f c h w", f=num_frames)
        if isinstance(strength, Tensor):
            h = h * strength.to(h.dtype).view(-1, 1, 1, 1, 1)
            strength = 1.0
        return torch.add(clips, h, alpha=strength).flatten(0, 1), token_map
