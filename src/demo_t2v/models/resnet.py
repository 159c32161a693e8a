"""The ResNet block of the UNet and the VAE, on the operations of `models.ops`."""

from __future__ import annotations

from diffusers.models.resnet import ResnetBlock2D
from torch import Tensor, nn

from demo_t2v.models.device_layers import SpatialConv
from demo_t2v.models.kernel_dispatch import get_active_kernels
from demo_t2v.models.ops import GroupNorm, add_with_bias, convolve, convolve_before_bias


class ResnetBlock(nn.Module):
    """diffusers' `ResnetBlock2D` for the options that DEMO uses, with the same keys and results."""

    def __init__(
        self, in_channels: int, out_channels: int, temb_channels: int, groups: int, dropout: float
    ) -> None:
        # The layers are created in diffusers' order, so that a seed gives the same weights.
        super().__init__()
        self.norm1 = GroupNorm(groups, in_channels)
        self.conv1 = SpatialConv(in_channels, out_channels, 3, padding=1)
        self.time_emb_proj: nn.Linear | None = nn.Linear(temb_channels, out_channels)
        self.norm2 = GroupNorm(groups, out_channels)
        self.dropout = nn.Dropout(dropout)
        self.conv2 = SpatialConv(out_channels, out_channels, 3, padding=1)
        self.conv_shortcut = (
            nn.Conv2d(in_channels, out_channels, 1) if in_channels != out_channels else None
        )

    def forward(self, x: Tensor, temb: Tensor | None) -> Tensor:
        """Apply the block to x (N, C, H, W). `temb` (N, T) is the embedding after SiLU."""
        h, offset = convolve_before_bias(self.conv1, self.norm1(x, silu=True))
        if self.time_emb_proj is not None:
            shift = self.time_emb_proj(temb)
            offset = shift if offset is None else shift + offset
        h = self.dropout(self.norm2(h, offset, silu=True))
        h, bias = convolve_before_bias(self.conv2, h)
        if self.conv_shortcut is not None:
            # DDP warns about a gradient whose strides differ from those of its weight.
            is_channels_first = self.training and get_active_kernels() is None
            x = convolve(self.conv_shortcut, x.contiguous() if is_channels_first else x)
        return add_with_bias(x, h, bias)


class VaeResnetBlock(ResnetBlock, ResnetBlock2D):  # type: ignore[misc]
    """A block that diffusers built for a VAE, with the forward pass of `ResnetBlock`."""


def use_fused_layers(model: nn.Module) -> None:
    """Switch a loaded VAE to `GroupNorm` and `ResnetBlock`, keeping its weights.

    A layer stays unchanged if a hook, such as for offloading, has wrapped its `forward` method. The
    hook would keep calling the method of the former class.
    """
    modules = [module for module in model.modules() if "forward" not in vars(module)]
    for module in modules:
        if type(module) is nn.GroupNorm and module.affine:
            module.__class__ = GroupNorm
    for module in modules:
        if type(module) is ResnetBlock2D and _has_plain_options(module):
            module.__class__ = VaeResnetBlock


def _has_plain_options(block: ResnetBlock2D) -> bool:
    # diffusers names the norm `group` in a decoder, whose blocks have no timestep embedding.
    has_plain_embedding = block.time_embedding_norm in ("default", "group") and (
        block.time_emb_proj is None or block.skip_time_act
    )
    return (
        has_plain_embedding
        and type(block.norm1) is type(block.norm2) is GroupNorm
        and isinstance(block.nonlinearity, nn.SiLU)
        and block.output_scale_factor == 1
        and not (block.up or block.down)
    )
