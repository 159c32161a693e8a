"""Nearest-neighbor upsampling and a 3x3 convolution, computed with 4/9 of the FLOPs.

After 2x upsampling, a 3x3 window covers only 2x2 distinct pixels. Each of the four output phases
(even or odd row, even or odd column) is thus a 2x2 convolution of the input, whose kernel sums the
weights that meet the same pixel. This is a sub-pixel convolution (arXiv 1707.02937).
"""

from __future__ import annotations

from itertools import product

import torch
from diffusers.models.upsampling import Upsample2D
from einops import repeat
from torch import Tensor, nn
from torch.nn import functional as F

from demo_t2v.models.kernel_dispatch import get_active_kernels
from demo_t2v.models.ops import convolve
from demo_t2v.models.weight_copies import reorder_weight


class SubpixelConv(nn.Conv2d):
    """A 3x3 convolution that can also upsample its input.

    The 2x2 kernels are derived in every call, so they cannot go stale when the weight is offloaded,
    cast, replaced or merged with a LoRA. Unlike a transposed convolution, which would need only one
    call, plain convolutions are deterministic on GPUs.
    """

    def forward(self, x: Tensor, upsample: bool = False) -> Tensor:
        """Convolve x (N, C, H, W), at a size of (2H, 2W) if `upsample` is True."""
        if not upsample:
            return super().forward(x)
        height, width = x.shape[2:]
        is_channels_last = x.stride(1) == 1
        layout = torch.channels_last if is_channels_last else torch.contiguous_format
        padded = F.pad(x, (1, 1, 1, 1))
        # Along each axis, the taps (a, b, c) become (a, a + b, b + c, c). The even outputs use the
        # even ones of these sums, and the odd outputs the odd ones.
        sums = reorder_weight(self.weight)
        sums = F.avg_pool2d(sums, 2, stride=1, padding=1, divisor_override=1)
        output = None
        for row, column in product((0, 1), repeat=2):
            kernel = sums[..., row::2, column::2].contiguous(memory_format=torch.channels_last)
            window = padded[..., row : row + height + 1, column : column + width + 1]
            phase = F.conv2d(window, kernel, self.bias)
            if output is None:  # autocast decides the dtype
                shape = (*phase.shape[:2], 2 * height, 2 * width)
                output = torch.empty(
                    shape, dtype=phase.dtype, device=phase.device, memory_format=layout
                )
            output[..., row::2, column::2] = phase
        assert output is not None
        return output


class Upsample(Upsample2D):  # type: ignore[misc]
    """2x nearest-neighbor upsampling followed by a 3x3 convolution."""

    def __init__(self, channels: int) -> None:
        super().__init__(channels)
        self.use_conv = True
        self.conv = SubpixelConv(channels, channels, 3, padding=1)

    def forward(self, x: Tensor, output_size: int | None = None) -> Tensor:
        """Upsample x from (N, C, H, W) to (N, C, 2H, 2W).

        The layer upsamples first if the convolution has a LoRA or a padding other than zeros. It
        also does so with gradients, because autograd would keep the four kernels and copy the
        output's gradient for each phase.
        """
        is_plain = isinstance(self.conv, SubpixelConv) and self.conv.padding_mode == "zeros"
        if is_plain and not (output_size or torch.is_grad_enabled()):
            return self.conv(x, upsample=True)  # type: ignore[no-any-return]
        if get_active_kernels() and not output_size:  # diffusers would leave channels-last
            pixels = repeat(x, "n c h w -> n (h 2) (w 2) c")
            return convolve(self.conv, pixels.movedim(-1, 1))
        return super().forward(x, output_size)  # type: ignore[no-any-return]


def use_subpixel_convs(model: nn.Module) -> None:
    """Switch the upsamplers of a loaded VAE to `Upsample`, keeping their weights.

    A layer stays unchanged if a hook, such as for offloading, has wrapped its `forward` method. The
    hook would keep calling the method of the former class.
    """
    for module in model.modules():
        conv = getattr(module, "conv", None)
        is_3x3 = type(conv) is nn.Conv2d and (conv.kernel_size, conv.padding) == ((3, 3), (1, 1))
        is_plain = type(module) is Upsample2D and module.interpolate and not module.norm
        if is_3x3 and is_plain and "forward" not in vars(conv):
            module.__class__, module.conv.__class__ = Upsample, SubpixelConv
