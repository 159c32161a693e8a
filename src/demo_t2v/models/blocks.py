"""UNet blocks and their convolutional layers.

Frames are folded into the batch dimension, so activations have shape (B*F, C, H, W).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

import torch
from diffusers.models.downsampling import Downsample2D
from einops import rearrange
from torch import Tensor, nn

from demo_t2v.models.attention import Transformer, TransformerKind, frames_to_clips, repeat_batch
from demo_t2v.models.device_layers import FrameConv
from demo_t2v.models.kernel_dispatch import Kernels, activate_kernels
from demo_t2v.models.ops import GroupNorm, add_with_bias, convolve, convolve_before_bias
from demo_t2v.models.resnet import ResnetBlock
from demo_t2v.models.upsampling import Upsample


@dataclass(frozen=True)
class LayerConfig:
    """Hyperparameters shared by all layers of a UNet."""

    temb_channels: int
    head_dim: int
    cross_attention_dim: int
    groups: int
    dropout: float
    temporal: bool
    motion: bool

    def build_transformer(
        self, kind: TransformerKind, channels: int, heads: int = 0
    ) -> Transformer:
        """Build a transformer. If `heads` is 0, it defaults to `channels // head_dim`."""
        heads = heads or channels // self.head_dim
        return Transformer(
            kind, channels, heads, self.head_dim, self.cross_attention_dim, self.groups
        )


class StepCacheEntry(Protocol):
    """One forward pass's part of the step cache, which holds the input of the UNet's last layer."""

    @property
    def complete(self) -> bool:
        """True if this forward pass must run all layers and refresh the cache."""

    def store(self, features: Tensor) -> None:
        """Store the features (B*F, C, H, W) computed in this forward pass."""

    def load(self) -> Tensor:
        """Return the cached features (B*F, C, H, W) for this forward pass."""


@dataclass(frozen=True)
class ForwardContext:
    """Holds the inputs shared by all blocks in a forward pass and collects their attention maps."""

    num_frames: int
    temb: Tensor  # (B*F, T), after SiLU
    content: Tensor  # (B, L, D)
    motion: Tensor | None  # (B, L, D), or (B, F, L, D) per frame
    motion_strength: float | Tensor  # scalar, or (B,) per sample
    eot_index: Tensor | None  # (B,), or (B, F) with per-frame motion embeddings
    cache: StepCacheEntry | None = None
    kernels: Kernels | None = None  # for gradient checkpointing, which recomputes in another thread
    eot_attention: list[Tensor] = field(default_factory=list)  # (B, H, W, F) per layer

    def count_copies(self, x: Tensor) -> int:
        """Return how many conditions share x, which is one after the first cross-attention."""
        return len(self.temb) // len(x)


class Block(nn.Module):
    """A stack of layers, each with a ResNet block, a temporal convolution and transformers."""

    def __init__(
        self, channels: Sequence[tuple[int, int]], sizes: LayerConfig, attention: int
    ) -> None:
        """Build one layer for each pair of input and output channel counts in `channels`.

        Only the first `attention` layers include transformers.
        """
        super().__init__()
        self.gradient_checkpointing = False
        outs = [out for _, out in channels]
        self.resnets = nn.ModuleList(
            ResnetBlock(width, out, sizes.temb_channels, sizes.groups, sizes.dropout)
            for width, out in channels
        )
        self.temporal = sizes.temporal
        self.motion = sizes.motion
        if sizes.temporal:
            self.temp_convs = nn.ModuleList(
                TemporalConv(c, sizes.groups, sizes.dropout) for c in outs
            )
        self.attentions = nn.ModuleList(
            sizes.build_transformer("content", c) for c in outs[:attention]
        )
        if sizes.motion:
            self.motion_attentions = nn.ModuleList(
                sizes.build_transformer("motion", c) for c in outs[:attention]
            )
        if sizes.temporal:
            self.temp_attentions = nn.ModuleList(
                sizes.build_transformer("temporal", c) for c in outs[:attention]
            )

    def run_layer(self, index: int, x: Tensor, run: ForwardContext) -> Tensor:
        """Apply one layer to x (B*F, C, H, W), recording its motion attention map in `run`."""
        if self.gradient_checkpointing and torch.is_grad_enabled():
            # The maps' graph holds the checkpoint. If the checkpoint also held the maps, any map
            # without a backward pass would leave a cycle that the garbage collector cannot see.
            inputs = replace(run, eot_attention=[])
            x, eot_map = self._gradient_checkpointing_func(self._checkpoint_layer, index, x, inputs)  # type: ignore[operator]
        else:
            x, eot_map = self._forward_layer(index, x, run)
        if eot_map is not None:
            run.eot_attention.append(eot_map)
        return x

    def _checkpoint_layer(
        self, index: int, x: Tensor, run: ForwardContext
    ) -> tuple[Tensor, Tensor | None]:
        with activate_kernels(run.kernels):
            return self._forward_layer(index, x, run)

    def _forward_layer(
        self, index: int, x: Tensor, run: ForwardContext
    ) -> tuple[Tensor, Tensor | None]:
        eot_map = None
        x = self.resnets[index](x, run.temb[: len(x)])
        if self.temporal:
            x = self.temp_convs[index](x, run.num_frames)
        if index >= len(self.attentions):
            return x, None
        x, _ = self.attentions[index](x, run.num_frames, run.content, copies=run.count_copies(x))
        if self.motion and (isinstance(run.motion_strength, Tensor) or run.motion_strength != 0):
            x, eot_map = self.motion_attentions[index](
                x, run.num_frames, run.motion, run.eot_index, run.motion_strength
            )
        if self.temporal:
            x, _ = self.temp_attentions[index](x, run.num_frames)
        return x, eot_map


class Downsample(Downsample2D):  # type: ignore[misc]
    """A 3x3 convolution with a stride of 2."""

    def __init__(self, channels: int) -> None:
        super().__init__(channels, use_conv=True, name="op")

    def forward(self, x: Tensor) -> Tensor:
        """Downsample x from (N, C, H, W) to (N, C, H/2, W/2)."""
        return convolve(self.conv, x)


class DownBlock(Block):
    """A UNet encoder block. Every block except the last ends with a downsampler."""

    def __init__(
        self,
        channels: Sequence[tuple[int, int]],
        sizes: LayerConfig,
        attention: int,
        downsample: bool,
    ) -> None:
        super().__init__(channels, sizes, attention)
        if downsample:
            self.downsamplers = nn.ModuleList([Downsample(channels[-1][1])])

    def forward(self, x: Tensor, run: ForwardContext) -> list[Tensor]:
        """Return the outputs of every layer and the downsampler, for use as skip connections."""
        outputs = []
        for index in range(len(self.resnets)):
            x = self.run_layer(index, x, run)
            outputs.append(x)
        for downsample in getattr(self, "downsamplers", ()):
            x = downsample(x)
            outputs.append(x)
        return outputs


class MidBlock(Block):
    """The bottleneck between the encoder and the decoder."""

    def forward(self, x: Tensor, run: ForwardContext) -> Tensor:
        """Apply the block to x (B*F, C, H, W), preserving its shape."""
        for index in range(len(self.resnets)):
            x = self.run_layer(index, x, run)
        return x


class UpBlock(Block):
    """A UNet decoder block. Every block except the last ends with an upsampler."""

    def __init__(
        self,
        channels: Sequence[tuple[int, int]],
        sizes: LayerConfig,
        attention: int,
        upsample: bool,
    ) -> None:
        super().__init__(channels, sizes, attention)
        if upsample:
            self.upsamplers = nn.ModuleList([Upsample(channels[-1][1])])

    def is_last(self, index: int) -> bool:
        """Return True if layer `index` is the final layer of the UNet."""
        return index == len(self.resnets) - 1 and not hasattr(self, "upsamplers")

    def forward(self, inputs: list[Tensor], run: ForwardContext) -> Tensor:
        """Apply the block and return its output (B*F, C', H', W').

        `inputs` holds the block input (B*F, C, H, W), followed by one skip connection per layer.
        Tensors are popped from the list so that they can be freed as early as possible. If the list
        holds fewer skip connections than the block has layers, the block's first layers are
        skipped.
        """
        layers = range(len(self.resnets))[1 - len(inputs) :]
        x = inputs.pop(0)
        for index in layers:
            if run.cache is not None and run.cache.complete and self.is_last(index):
                run.cache.store(x)
            inputs[0] = repeat_batch(inputs[0], run.count_copies(inputs[0]))
            x = self.run_layer(index, torch.cat([x, inputs.pop(0)], dim=1), run)
        for upsample in getattr(self, "upsamplers", ()):
            x = upsample(x)
        return x


class FrameConvBlock(nn.Sequential):
    """A group norm with SiLU, optional dropout and a temporal convolution."""

    def forward(self, x: Tensor, bias: Tensor | None = None) -> tuple[Tensor, Tensor | None]:
        """Apply the layers to x (B, C, F, H*W) plus `bias`. See `convolve_before_bias`."""
        norm, *layers, conv = self
        x = norm(x, bias, silu=True)
        for layer in layers:
            x = layer(x)
        return convolve_before_bias(conv, x)


class TemporalConv(nn.Module):
    """A residual stack of four temporal convolutions with kernel size 3."""

    def __init__(self, channels: int, groups: int, dropout: float) -> None:
        super().__init__()
        self.conv1 = self._make_conv_block(channels, groups)
        self.conv2 = self._make_conv_block(channels, groups, nn.Dropout(dropout))
        self.conv3 = self._make_conv_block(channels, groups, nn.Dropout(dropout))
        self.conv4 = self._make_conv_block(channels, groups, nn.Dropout(dropout))
        # Zero-initialize the last convolution so that the layer starts as the identity.
        for weight in self.conv4[-1].parameters():
            nn.init.zeros_(weight)

    @staticmethod
    def _make_conv_block(channels: int, groups: int, *dropout: nn.Module) -> FrameConvBlock:
        convolution = FrameConv(channels, channels, (3, 1, 1), padding=(1, 0, 0))
        # The norm applies SiLU. The identity in its place matches the diffusers keys.
        return FrameConvBlock(GroupNorm(groups, channels), nn.Identity(), *dropout, convolution)

    def forward(self, x: Tensor, num_frames: int) -> Tensor:
        """Apply the layer to x (B*F, C, H, W), preserving its shape."""
        height = x.shape[2]
        h, bias = frames_to_clips(x, num_frames), None
        for block in (self.conv1, self.conv2, self.conv3, self.conv4):
            h, bias = block(h, bias)
        return add_with_bias(x, rearrange(h, "b c f (h w) -> (b f) c h w", h=height), bias)


def get_timestep_embedding(timesteps: Tensor, channels: int) -> Tensor:
    """Compute sinusoidal embeddings (B, channels) of timesteps (B,), with the cosines first.

    This function computes the frequencies with `pow`, which is how the official weights were
    trained. The diffusers function of the same name uses `exp` instead, which changes the output by
    up to 6e-5 with 320 channels.
    """
    half = channels // 2
    steps = torch.arange(half, device=timesteps.device, dtype=torch.float32)
    frequencies = torch.pow(10_000.0, -steps / half)
    angles = timesteps.float()[:, None] * frequencies[None]
    return torch.cat([angles.cos(), angles.sin()], dim=-1)
