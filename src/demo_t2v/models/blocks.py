"""The blocks of the denoiser, and their convolutional layers.

The frames are part of the batch axis: x is (B*F, C, H, W).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

import torch
from diffusers.models.downsampling import Downsample2D
from diffusers.models.resnet import ResnetBlock2D
from einops import rearrange
from torch import Tensor, nn
from torch.nn import functional as F

from demo_t2v.models.attention import Transformer, TransformerKind, frames_to_clips


@dataclass(frozen=True)
class LayerSizes:
    """Sizes that all layers of one network have in common."""

    temb_channels: int
    head_dim: int
    cross_attention_dim: int
    groups: int
    dropout: float
    temporal: bool
    motion: bool

    def transformer(self, kind: TransformerKind, channels: int, heads: int = 0) -> Transformer:
        """A transformer with `heads` heads; 0: as many as fit into the width."""
        heads = heads or channels // self.head_dim
        return Transformer(
            kind, channels, heads, self.head_dim, self.cross_attention_dim, self.groups
        )


class DeepFeatures(Protocol):
    """The input of the last layer, stored in one forward pass for a later one."""

    @property
    def complete(self) -> bool:
        """Whether this forward pass computes all layers, and stores the features."""

    def store(self, features: Tensor) -> None:
        """Keep the features (B*F, C, H, W) of this forward pass."""

    def load(self) -> Tensor:
        """The features (B*F, C, H, W) for this forward pass."""


@dataclass(frozen=True)
class ForwardPass:
    """Inputs that all blocks share in one forward pass, and the attention maps they collect."""

    num_frames: int
    temb: Tensor  # (B*F, T), after SiLU
    content: Tensor  # (B, L, D)
    motion: Tensor | None  # (B, L, D), or (B, F, L, D) for each frame
    motion_strength: float | Tensor  # one for all samples, or (B,)
    eot_index: Tensor | None  # (B,), or (B, F) with motion states for each frame
    cache: DeepFeatures | None = None
    eot_attention: list[Tensor] = field(default_factory=list)  # one (B, H, W, F) a layer


class Block(nn.Module):
    """Layers at one resolution: residual block, temporal convolution, three transformers."""

    def __init__(
        self, channels: Sequence[tuple[int, int]], sizes: LayerSizes, attention: int
    ) -> None:
        """`channels` (in, out) of each layer; the first `attention` layers have transformers."""
        super().__init__()
        self.gradient_checkpointing = False
        outs = [out for _, out in channels]
        self.resnets = nn.ModuleList(
            ResnetBlock2D(
                in_channels=width,
                out_channels=out,
                temb_channels=sizes.temb_channels,
                groups=sizes.groups,
                dropout=sizes.dropout,
                eps=1e-5,
                skip_time_act=True,  # `ForwardPass.temb` is after SiLU
            )
            for width, out in channels
        )
        self.temporal, self.motion = sizes.temporal, sizes.motion
        if sizes.temporal:
            self.temp_convs = nn.ModuleList(
                TemporalConv(c, sizes.groups, sizes.dropout) for c in outs
            )
        self.attentions = nn.ModuleList(sizes.transformer("content", c) for c in outs[:attention])
        if sizes.motion:
            self.motion_attentions = nn.ModuleList(
                sizes.transformer("motion", c) for c in outs[:attention]
            )
        if sizes.temporal:
            self.temp_attentions = nn.ModuleList(
                sizes.transformer("temporal", c) for c in outs[:attention]
            )

    def run_layer(self, index: int, x: Tensor, run: ForwardPass) -> Tensor:
        """Layer `index`: x (B*F, C, H, W) -> (B*F, C', H, W). Its motion map goes to `run`."""
        if self.gradient_checkpointing and torch.is_grad_enabled():
            x, eot_map = self._gradient_checkpointing_func(self._layer, index, x, run)  # type: ignore[operator]
        else:
            x, eot_map = self._layer(index, x, run)
        if eot_map is not None:
            run.eot_attention.append(eot_map)
        return x

    def _layer(self, index: int, x: Tensor, run: ForwardPass) -> tuple[Tensor, Tensor | None]:
        eot_map = None
        x = self.resnets[index](x, run.temb)
        if self.temporal:
            x = self.temp_convs[index](x, run.num_frames)
        if index >= len(self.attentions):
            return x, None
        x, _ = self.attentions[index](x, run.num_frames, run.content)
        if self.motion and (isinstance(run.motion_strength, Tensor) or run.motion_strength != 0):
            x, eot_map = self.motion_attentions[index](
                x, run.num_frames, run.motion, run.eot_index, run.motion_strength
            )
        if self.temporal:
            x, _ = self.temp_attentions[index](x, run.num_frames)
        return x, eot_map


class DownBlock(Block):
    """A block of the encoder half, with a downsampler unless it is the last one."""

    def __init__(
        self,
        channels: Sequence[tuple[int, int]],
        sizes: LayerSizes,
        attention: int,
        downsample: bool,
    ) -> None:
        super().__init__(channels, sizes, attention)
        if downsample:
            self.downsamplers = nn.ModuleList(
                [Downsample2D(channels[-1][1], use_conv=True, name="op")]
            )

    def forward(self, x: Tensor, run: ForwardPass) -> list[Tensor]:
        """x (B*F, C, H, W) -> the output of each layer and of the downsampler."""
        outputs = []
        for index in range(len(self.resnets)):
            x = self.run_layer(index, x, run)
            outputs.append(x)
        for downsample in getattr(self, "downsamplers", ()):
            x = downsample(x)
            outputs.append(x)
        return outputs


class MidBlock(Block):
    """The block between both halves."""

    def forward(self, x: Tensor, run: ForwardPass) -> Tensor:
        """x (B*F, C, H, W) -> the same shape."""
        for index in range(len(self.resnets)):
            x = self.run_layer(index, x, run)
        return x


class UpBlock(Block):
    """A block of the decoder half, with an upsampler unless it is the last one."""

    def __init__(
        self,
        channels: Sequence[tuple[int, int]],
        sizes: LayerSizes,
        attention: int,
        upsample: bool,
    ) -> None:
        super().__init__(channels, sizes, attention)
        if upsample:
            self.upsamplers = nn.ModuleList([Upsample(channels[-1][1])])

    def is_last(self, index: int) -> bool:
        """Whether layer `index` is the last one of the network."""
        return index == len(self.resnets) - 1 and not hasattr(self, "upsamplers")

    def forward(self, inputs: list[Tensor], run: ForwardPass) -> Tensor:
        """The output (B*F, C', H', W').

        `inputs` are the input (B*F, C, H, W) and the skip connection of each layer. They are
        taken off the list, so that none is in memory longer than needed. With fewer skip
        connections only the last layers run.
        """
        layers = range(len(self.resnets))[1 - len(inputs) :]
        x = inputs.pop(0)
        for index in layers:
            if run.cache is not None and run.cache.complete and self.is_last(index):
                run.cache.store(x)
            x = self.run_layer(index, torch.cat([x, inputs.pop(0)], dim=1), run)
        for upsample in getattr(self, "upsamplers", ()):
            x = upsample(x)
        return x


class TemporalConv(nn.Module):
    """Four convolutions over three neighbouring frames each, with a residual connection."""

    def __init__(self, channels: int, groups: int, dropout: float) -> None:
        super().__init__()
        self.conv1 = self._convolution(channels, groups)
        self.conv2 = self._convolution(channels, groups, nn.Dropout(dropout))
        self.conv3 = self._convolution(channels, groups, nn.Dropout(dropout))
        self.conv4 = self._convolution(channels, groups, nn.Dropout(dropout))
        # A new layer is the identity.
        for weight in self.conv4[-1].parameters():
            nn.init.zeros_(weight)

    @staticmethod
    def _convolution(channels: int, groups: int, *dropout: nn.Module) -> nn.Sequential:
        convolution = FrameConv(channels, channels, (3, 1, 1), padding=(1, 0, 0))
        return nn.Sequential(nn.GroupNorm(groups, channels), nn.SiLU(), *dropout, convolution)

    def forward(self, x: Tensor, num_frames: int) -> Tensor:
        """x (B*F, C, H, W) -> the same shape."""
        height = x.shape[2]
        h = frames_to_clips(x, num_frames)
        h = self.conv4(self.conv3(self.conv2(self.conv1(h))))
        return x + rearrange(h, "b c f (h w) -> (b f) c h w", h=height)  # type: ignore[no-any-return]


class FrameConv(nn.Conv3d):
    """A (k, 1, 1) convolution, computed in two dimensions: faster on most devices.

    An adapter of it (LoRA) consists of two of them: k = 3, then k = 1 without padding.
    """

    def forward(self, x: Tensor) -> Tensor:
        """x (B, C, F, H*W) -> the same shape."""
        return F.conv2d(x, self.weight[..., 0], self.bias, padding=self.padding[:2])


class Upsample(nn.Module):
    """Nearest-neighbour interpolation to twice the height and width, then a convolution."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.conv = nn.Conv2d(channels, channels, 3, padding=1)

    def forward(self, x: Tensor) -> Tensor:
        """x (N, C, H, W) -> (N, C, 2H, 2W)."""
        return self.conv(F.interpolate(x, scale_factor=2.0, mode="nearest"))  # type: ignore[no-any-return]


def timestep_embedding(timesteps: Tensor, channels: int) -> Tensor:
    """Sinusoids of timesteps (B,): (B, channels), cosines first, then sines.

    diffusers' `get_timestep_embedding` differs by up to 6e-5 at 320 channels, since it computes
    the frequencies by `exp`; the published weights were trained with `pow`.
    """
    half = channels // 2
    steps = torch.arange(half, device=timesteps.device, dtype=torch.float32)
    frequencies = torch.pow(10_000.0, -steps / half)
    angles = timesteps.float()[:, None] * frequencies[None]
    return torch.cat([angles.cos(), angles.sin()], dim=-1)
