"""The three kinds of transformer in the denoiser.

- content: self-attention over the positions of a frame, then cross-attention to the content states;
- motion: self-attention over the frames at a position, then cross-attention to the motion states
  (added by DEMO);
- temporal: self-attention over the frames at a position, twice (from the base model).

All frames and positions of a sample share the states of its texts: cross-attention treats all their
queries as one sequence.
"""

from __future__ import annotations

from typing import Final, Literal

import torch
from diffusers.models.attention_dispatch import dispatch_attention_fn
from einops import rearrange
from torch import Tensor, nn
from torch.nn import functional as F

TransformerKind = Literal["content", "motion", "temporal"]

ROWS_AT_ONCE: Final = 1024
"""Rows that a feed-forward layer computes at once on a CPU. The widest layers then read their
weights once, and the results of narrow layers fit into the cache."""

SEQUENCES_AT_ONCE: Final = 65_535
"""Largest batch of one call of attention on a GPU. CUDA's kernels take no larger one."""


def computes_on_cpu(x: Tensor) -> bool:
    """Whether torch computes operations on `x` by a CPU's libraries, not in compiled code."""
    return x.device.type == "cpu" and not torch.compiler.is_compiling()


def has_onednn() -> bool:
    """Whether torch was built with oneDNN."""
    return bool(torch.backends.mkldnn.is_available())  # type: ignore[no-untyped-call]


class Linear(nn.Linear):
    """A linear layer over the rows of its input, as one matrix product.

    Without gradients, torch copies the weight for each element of the first dimension if an input
    of more than two dimensions is not contiguous in memory.

    In fp32 on a CPU oneDNN computes the layer, as a 1x1 convolution. torch passes fp32 matrix
    products to MKL, which takes up to twice the time on AMD's CPUs. Quantized weights, as of
    torchao, have products of their own.
    """

    def forward(self, x: Tensor) -> Tensor:
        """x (..., C) -> (..., C')."""
        rows = x.reshape(-1, self.in_features)
        is_plain = type(self.weight) in (nn.Parameter, Tensor)
        if is_plain and computes_on_cpu(x) and x.dtype == torch.float32 and has_onednn():
            y = self._as_convolution(rows)
        else:
            y = super().forward(rows)
        return y.reshape(*x.shape[:-1], self.out_features)

    def _as_convolution(self, rows: Tensor) -> Tensor:
        positions = rows[None, None].permute(0, 3, 1, 2)  # channels last
        weight = self.weight[:, :, None, None]
        # Dilation has no effect on a kernel of one position. With it torch selects oneDNN on one
        # thread too.
        y = F.conv2d(positions, weight, self.bias, dilation=2)
        return y.permute(0, 2, 3, 1)


def scaled_dot_product_attention(query: Tensor, keys: Tensor, values: Tensor) -> Tensor:
    """Attention of the query (N, heads, T, D) to keys and values (N, heads, L, D).

    diffusers' active backend computes it: torch's, unless `set_attention_backend` of any model, the
    context `attention_backend` or the variable DIFFUSERS_ATTN_BACKEND selects another one.

    A GPU gets at most `SEQUENCES_AT_ONCE` of the N sequences in one call. On a CPU, torch's
    backward pass in bf16 takes 4 to 23 times as long as in fp32 (torch 2.13), so a training in bf16
    computes attention in fp32.
    """
    if not computes_on_cpu(query) and len(query) > SEQUENCES_AT_ONCE:
        tensors = (torch.split(tensor, SEQUENCES_AT_ONCE) for tensor in (query, keys, values))
        return torch.cat([_attention(*part) for part in zip(*tensors, strict=True)])
    slow = computes_on_cpu(query) and query.dtype == torch.bfloat16 and torch.is_grad_enabled()
    if not slow:
        return _attention(query, keys, values)
    with torch.autocast("cpu", enabled=False):
        return _attention(query.float(), keys.float(), values.float()).to(query.dtype)


def _attention(*tensors: Tensor) -> Tensor:
    """diffusers has the heads after the positions."""
    attended: Tensor = dispatch_attention_fn(*(tensor.transpose(1, 2) for tensor in tensors))
    return attended.transpose(1, 2)


class Attention(nn.Module):
    """Multi-head attention without biases on queries, keys and values."""

    def __init__(
        self, channels: int, heads: int, head_dim: int, cross_attention_dim: int | None
    ) -> None:
        """`cross_attention_dim` is the width of the encoder states; None is self-attention."""
        super().__init__()
        inner = heads * head_dim
        self.heads = heads
        self.to_q = Linear(channels, inner, bias=False)
        # Texts have few rows, of which a matrix product is faster than a convolution.
        kind = Linear if cross_attention_dim is None else nn.Linear
        self.to_k = kind(cross_attention_dim or channels, inner, bias=False)
        self.to_v = kind(cross_attention_dim or channels, inner, bias=False)
        self.to_out = nn.ModuleList([Linear(inner, channels)])  # named as in diffusers

    def forward(self, x: Tensor, states: Tensor | None = None) -> Tensor:
        """Attention of x (N, T, C) to encoder states (N, L, D); None: self-attention."""
        return self._merge(scaled_dot_product_attention(*self._project(x, states)))

    def with_map(self, x: Tensor, states: Tensor, token_index: Tensor) -> tuple[Tensor, Tensor]:
        """As `forward`, and the attention map of one token of each sample (DEMO, eq. 3).

        x (B, T, C), token_index (B,) -> (B, T, C) and the map (B, T), averaged over the heads.
        The softmax is computed once for both.
        """
        query, keys, values = self._project(x, states)
        scores = query * query.shape[-1] ** -0.5 @ keys.transpose(-1, -2)
        weights = scores.softmax(dim=-1)  # (B, heads, T, L)
        samples = torch.arange(len(token_index), device=token_index.device)
        token_map = weights.mean(dim=1)[samples, :, token_index]
        return self._merge(weights @ values), token_map

    def _project(self, x: Tensor, states: Tensor | None) -> tuple[Tensor, Tensor, Tensor]:
        """Query, keys and values of all heads."""
        states = x if states is None else states
        keys, values = self._split(self.to_k(states)), self._split(self.to_v(states))
        return self._split(self.to_q(x)), keys, values

    def _split(self, x: Tensor) -> Tensor:
        return rearrange(x, "n t (h d) -> n h t d", h=self.heads)

    def _merge(self, x: Tensor) -> Tensor:
        return self.to_out[0](rearrange(x, "n h t d -> n t (h d)"))  # type: ignore[no-any-return]


class GEGLU(nn.Module):
    """A linear layer; GELU of one half of its output gates the other (arXiv 2002.05202)."""

    def __init__(self, channels: int, inner: int) -> None:
        super().__init__()
        self.proj = Linear(channels, 2 * inner)

    def forward(self, x: Tensor) -> Tensor:
        """x (..., C) -> (..., inner)."""
        value, gate = self.proj(x).chunk(2, dim=-1)
        return F.gelu(gate).mul_(value)


class FeedForward(nn.Module):
    """GEGLU to four times the width, then a linear layer back."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        inner = 4 * channels
        gate, back = GEGLU(channels, inner), Linear(inner, channels)
        self.net = nn.Sequential(gate, nn.Identity(), back)  # named as in diffusers

    def forward(self, x: Tensor) -> Tensor:
        """x (..., C) -> (..., C). A CPU computes some rows at a time, in its cache."""
        if not computes_on_cpu(x):
            return self.net(x)  # type: ignore[no-any-return]
        rows = x.reshape(-1, x.shape[-1])
        parts = torch.split(rows, ROWS_AT_ONCE)
        return torch.cat([self.net(part) for part in parts]).view(x.shape)


class TransformerBlock(nn.Module):
    """Self-attention, cross-attention (or a second self-attention), feed-forward."""

    def __init__(
        self, channels: int, heads: int, head_dim: int, cross_attention_dim: int | None
    ) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(channels)
        self.attn1 = Attention(channels, heads, head_dim, None)
        self.norm2 = nn.LayerNorm(channels)
        self.attn2 = Attention(channels, heads, head_dim, cross_attention_dim)
        self.norm3 = nn.LayerNorm(channels)
        self.ff = FeedForward(channels)

    def forward(
        self, x: Tensor, encoder_hidden_states: Tensor | None, token_index: Tensor | None
    ) -> tuple[Tensor, Tensor | None]:
        """x (N, T, C) -> (N, T, C) and, with `token_index` (B,), that token's map (B, N/B*T).

        The encoder states are (B, L, D), where B divides N; rows of x are ordered by sample. They
        may be (B, T, L, D), for each of the T frames; then `token_index` is (B, T).
        """
        x = x + self.attn1(self.norm1(x))
        token_map = None
        if encoder_hidden_states is None:
            x = x + self.attn2(self.norm2(x))
        else:
            attended, token_map = self._cross_attention(
                self.norm2(x), encoder_hidden_states, token_index
            )
            x = x + attended
        return x + self.ff(self.norm3(x)), token_map

    def _cross_attention(
        self, x: Tensor, states: Tensor, token_index: Tensor | None
    ) -> tuple[Tensor, Tensor | None]:
        """The queries of a sample, or of one of its frames, form one sequence."""
        batch, frames, per_frame = len(states), x.shape[1], states.ndim == 4
        if per_frame:
            query = rearrange(x, "(b s) f c -> (b f) s c", b=batch)
            states = states.flatten(0, 1)
        else:
            query = x.reshape(batch, -1, x.shape[-1])  # (B, N/B*T, C)
        token_map = None
        if token_index is None:
            attended = self.attn2(query, states)
        else:
            attended, token_map = self.attn2.with_map(query, states, token_index.flatten())
        if not per_frame:
            return attended.reshape(x.shape), token_map
        if token_map is not None:
            token_map = rearrange(token_map, "(b f) s -> b (s f)", f=frames)
        return rearrange(attended, "(b f) s c -> (b s) f c", f=frames), token_map


def frames_to_clips(x: Tensor, num_frames: int) -> Tensor:
    """(B*F, C, H, W) -> (B, C, F, H*W), a view in the same memory layout.

    For a single clip, one `rearrange` would give strides that torch does not recognize as channels
    last.
    """
    return rearrange(x.flatten(2), "(b f) c s -> b f c s", f=num_frames).transpose(1, 2)


class Transformer(nn.Module):
    """Norm, linear in, one transformer block over space or over time, linear out, residual."""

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
        self.norm = nn.GroupNorm(groups, channels, eps=1e-6)
        self.proj_in = Linear(channels, inner)
        block = TransformerBlock(
            inner, heads, head_dim, None if kind == "temporal" else cross_attention_dim
        )
        self.transformer_blocks = nn.ModuleList([block])
        self.proj_out = Linear(inner, channels)
        # Every transformer starts as the identity.
        nn.init.zeros_(self.proj_out.weight)
        nn.init.zeros_(self.proj_out.bias)

    def forward(
        self,
        x: Tensor,
        num_frames: int,
        encoder_hidden_states: Tensor | None = None,
        token_index: Tensor | None = None,
        strength: float | Tensor = 1.0,
    ) -> tuple[Tensor, Tensor | None]:
        """x (B*F, C, H, W) -> x plus `strength` times the transformer's output, and a map.

        The encoder states are (B, L, D), or (B, F, L, D) for each frame; None is self-attention.
        The map is None without `token_index` (B,). With it, a motion transformer returns the
        attention (B, H, W, F) of each position and frame to that token, averaged over the heads.
        """
        height, width = x.shape[2:]
        if self.kind == "content":
            h = rearrange(self.norm(x), "n c h w -> n (h w) c")
        else:  # as in the base model, group norm includes the frames
            h = self.norm(frames_to_clips(x, num_frames))
            h = rearrange(h, "b c f s -> (b s) f c")
        h, token_map = self.transformer_blocks[0](
            self.proj_in(h), encoder_hidden_states, token_index
        )
        h = self.proj_out(h)
        # Views: the sum reads h in its own order and has the memory layout of x.
        if self.kind == "content":
            h = rearrange(h, "(b f) (h w) c -> b f c h w", f=num_frames, h=height)
        else:
            h = rearrange(h, "(b h w) f c -> b f c h w", h=height, w=width)
        if token_map is not None:
            token_map = rearrange(token_map, "b (h w f) -> b h w f", h=height, w=width)
        clips = rearrange(x, "(b f) c h w -> b f c h w", f=num_frames)
        if isinstance(strength, Tensor):
            h, strength = h * strength.to(h.dtype).view(-1, 1, 1, 1, 1), 1.0
        return torch.add(clips, h, alpha=strength).flatten(0, 1), token_map
