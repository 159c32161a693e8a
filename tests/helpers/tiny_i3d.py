"""A weightless TorchScript stand-in for the I3D model from StyleGAN-V."""

from pathlib import Path

import torch
from torch.jit._script import script  # torch 2.16 no longer exports it


class _Network(torch.nn.Module):
    """Maps a video (B, 3, F, H, W) in [0, 255] to its first two frames' mean colors (B, 6)."""

    def forward(
        self,
        x: torch.Tensor,
        rescale: bool = False,
        resize: bool = False,
        return_features: bool = False,
    ) -> torch.Tensor:
        if resize:
            x = torch.nn.functional.interpolate(
                x, size=[x.shape[2], 8, 8], mode="trilinear", align_corners=False
            )
        if rescale:
            x = x * 2 / 255 - 1
        assert x.shape[2] >= 2
        return x[:, :, :2].mean(dim=[3, 4]).flatten(1) if return_features else x


def write_tiny_i3d(file: Path) -> Path:
    script(_Network()).save(str(file))
    return file
