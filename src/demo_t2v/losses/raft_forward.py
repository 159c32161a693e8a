"""The forward pass of RAFT (arXiv 2003.12039) on the layers of a torchvision model.

The result equals the last flow of torchvision's own forward pass. That pass waits for the device in
each iteration, upsamples every intermediate flow, and stores the correlations on the model, where
concurrent calls overwrite them.
"""

from __future__ import annotations

from typing import Any, Final

import torch
from einops import rearrange
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.core.transfers import upload

ITERATIONS: Final = 12
STRIDE: Final = 8
"""Number of pixels per feature along each axis."""


def run_raft(network: Any, first: Tensor, second: Tensor) -> Tensor:
    """Compute the flow (N, 2, H, W) between frames (N, 3, H, W) in [-1, 1]."""
    features = network.feature_encoder(torch.cat([first, second])).chunk(2)
    pyramid = _CorrelationPyramid(
        features[0], features[1], network.corr_block.num_levels, network.corr_block.radius
    )
    encoded = network.context_encoder(first)
    width = network.update_block.hidden_state_size
    hidden, context = encoded.split([width, encoded.shape[1] - width], dim=1)
    hidden, context = hidden.tanh(), context.relu()

    rows, columns = (torch.arange(size, device=first.device) for size in hidden.shape[2:])
    start = torch.stack(torch.meshgrid(columns, rows, indexing="xy")).float()
    start = positions = start.repeat(len(first), 1, 1, 1)  # (N, 2, h, w)
    for _ in range(ITERATIONS):
        positions = positions.detach()  # gradients flow only through the updates (sec. 4)
        correlations = pyramid.look_up(positions)
        hidden, update = network.update_block(hidden, context, correlations, positions - start)
        positions = positions + update
    if network.mask_predictor is None:
        flow = positions - start
        return STRIDE * F.interpolate(flow, first.shape[2:], mode="bilinear", align_corners=True)
    return _upsample_convex(positions - start, network.mask_predictor(hidden))


class _CorrelationPyramid:
    """The correlations of all pairs of features (N, C, h, w), at several scales (sec. 3.2)."""

    def __init__(self, first: Tensor, second: Tensor, levels: int, radius: int) -> None:
        _, channels, height, width = first.shape
        products = first.flatten(2).mT @ second.flatten(2) / torch.tensor(channels).sqrt()
        self._volumes = [products.reshape(-1, 1, height, width)]  # (N*h*w, 1, h, w)
        for _ in range(levels - 1):
            self._volumes.append(F.avg_pool2d(self._volumes[-1], 2))
        corners = [[volume.shape[3] - 1.0, volume.shape[2] - 1.0] for volume in self._volumes]
        self._corners = upload(torch.tensor(corners), first.device)  # the largest (x, y) per level
        steps = torch.arange(-radius, radius + 1, device=first.device).float()
        self._offsets = torch.stack(torch.meshgrid(steps, steps, indexing="ij"), dim=-1)

    def look_up(self, positions: Tensor) -> Tensor:
        """Sample a window around each position (N, 2, h, w) on all levels, giving (N, D, h, w)."""
        batch, _, height, width = positions.shape
        centers = rearrange(positions, "n d h w -> (n h w) 1 1 d").contiguous()
        windows = []
        for volume, corner in zip(self._volumes, self._corners, strict=True):
            grid = 2 * (centers + self._offsets) / corner - 1
            window = F.grid_sample(volume, grid, align_corners=True)
            windows.append(window.view(batch, height, width, -1))
            centers = centers / 2
        return torch.cat(windows, dim=-1).movedim(-1, 1).contiguous()


def _upsample_convex(flow: Tensor, logits: Tensor) -> Tensor:
    """Upsample a flow (N, 2, h, w) as a learned average of 3x3 neighbors (appendix B)."""
    batch, _, height, width = flow.shape
    weights = logits.view(batch, 1, 9, STRIDE, STRIDE, height, width).softmax(dim=2)
    neighbors = F.unfold(STRIDE * flow, 3, padding=1).view(batch, 2, 9, 1, 1, height, width)
    return rearrange((weights * neighbors).sum(dim=2), "n d i j h w -> n d (h i) (w j)")
