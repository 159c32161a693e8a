"""Optical flow between adjacent frames, estimated with RAFT or Lucas-Kanade."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

import numpy as np
import torch
from einops import rearrange
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.core.devices import resolve_device
from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.precision import disable_tf32
from demo_t2v.evaluation.errors import MissingWeightsError
from demo_t2v.evaluation.extractors import DEFAULT_FLOW, FLOW_VERSION_KEY
from demo_t2v.evaluation.extractors.base import Features, VideoFeatureExtractor
from demo_t2v.evaluation.frame_stream import ClipFrames, iter_batches
from demo_t2v.evaluation.videos import VideoClip
from demo_t2v.losses.optical_flow import FlowEstimator, Raft, warp
from demo_t2v.visualization import normalized_flow

TOP_FLOW_FRACTION: Final = 0.05
"""`FlowStatistics.largest` averages this fraction of the pixels, those with the largest flow."""
_BOUNDARY_TOLERANCE: Final = 0.002
"""Squared flow gradient that marks a motion boundary in a static region (arXiv 1604.08610)."""
_LOCAL_BOUNDARY_TOLERANCE: Final = 0.1
"""The tolerance for Lucas-Kanade. Its flow follows shimmering texture, which the paper's value
mistakes for motion boundaries, although warp error is meant to measure such changes."""
_MAX_BATCH_PIXELS: Final = 1 << 18
"""Maximum number of pixels per batch, to bound memory use."""


@dataclass(frozen=True)
class FlowStatistics:
    """Flow statistics for each pair of adjacent frames, as arrays of shape (F - 1,)."""

    mean: NDArray[np.float64]
    """Mean flow magnitude in pixels."""
    largest: NDArray[np.float64]
    """Mean magnitude of the top TOP_FLOW_FRACTION of flow vectors, in pixels."""
    warp_error: NDArray[np.float64]
    """MSE between a frame and the next frame warped onto it, with colors in [0, 1].

    The error is averaged over the pixels that are visible in both frames. If no pixel is visible in
    both, the error is averaged over the whole frame.
    """
    visible: NDArray[np.float64]
    """Fraction of the pixels that are visible in both frames."""


class FlowStatisticsExtractor(VideoFeatureExtractor):
    """Estimates optical flow and reduces it to a few statistics per frame pair."""

    preprocessing: Mapping[str, Any] = {
        "range": "[-1, 1]",
        "statistics": "mean, largest 5 %, warp error, visible",
    }

    def __init__(
        self,
        name: str,
        estimator: FlowEstimator,
        depends_on: Mapping[str, Any] | None = None,
        feature_cache: Path | None = None,
        device: str = "auto",
        boundary_tolerance: float = _BOUNDARY_TOLERANCE,
    ) -> None:
        """Wrap an optical flow estimator. `name` and `depends_on` are recorded in the results."""
        self.name = name
        self._depends_on = {"estimator": name, **(depends_on or {})}
        self.sha256 = str(self._depends_on.get("sha256", ""))
        if not self.sha256:  # without weights, the version and settings identify cached features
            settings = {**self._depends_on, "boundary tolerance": boundary_tolerance}
            self.preprocessing = {**self.preprocessing, **settings}
            self._cache_is_optional = True  # a read-only cache may lack these features
        self._estimator = estimator
        self._boundary_tolerance = boundary_tolerance
        self._device = resolve_device(device, "auto")[0]
        super().__init__(feature_cache)

    @classmethod
    def from_lucas_kanade(cls, device: str = "auto", feature_cache: Path | None = None) -> Self:
        """Create a Lucas-Kanade estimator, which needs no weights."""
        depends_on = {FLOW_VERSION_KEY: normalized_flow.VERSION}
        return cls(
            DEFAULT_FLOW,
            normalized_flow.estimate_flow,
            depends_on,
            feature_cache,
            device=device,
            boundary_tolerance=_LOCAL_BOUNDARY_TOLERANCE,
        )

    @classmethod
    def from_raft(
        cls, weights: Path | None, feature_cache: Path | None = None, device: str = "auto"
    ) -> Self:
        """Create a RAFT estimator from a torchvision weights file.

        Raises MissingWeightsError if `weights` is None, or EvaluationError if the file does not
        contain RAFT weights.
        """
        if weights is None:
            raise MissingWeightsError(
                "This metric requires RAFT weights. Download torchvision's "
                "raft_large_C_T_V1-22a6c225.pth from https://download.pytorch.org/models/ and pass "
                "its path with --raft.",
                missing_option="--raft",
            )
        try:
            raft = Raft(weights)
        except ValueError as error:
            raise EvaluationError(f"--raft: {error}") from None
        depends_on = {"weights": weights.name, "sha256": hash_path(weights)}
        name = f"RAFT {'large' if raft.large else 'small'}"
        flow = cls(name, raft, depends_on, feature_cache, device)
        if raft.large:
            flow.published_sha256 = "22a6c225"
        return flow

    @property
    def cache_key_settings(self) -> Mapping[str, Any]:
        return self._depends_on

    def compute_statistics(self, clip: VideoClip) -> FlowStatistics:
        """Return the flow statistics for each frame pair of a clip."""
        return FlowStatistics(*self.features(clip).astype(np.float64))

    @torch.no_grad()
    @disable_tf32()
    def extract(self, frames: ClipFrames) -> Features:
        """Compute the `FlowStatistics` fields (4, F - 1) from frames (F, H, W, 3)."""
        rows = []  # plain numbers, because small tensors would fragment the heap of a long video
        for first, second in _iter_frame_pairs(frames, self._device):
            forward, backward = self._estimator(first, second), self._estimator(second, first)
            magnitude = forward.square().sum(dim=1).sqrt()  # `norm` is much slower on a CPU
            visible = compute_visibility_mask(forward, backward, self._boundary_tolerance)
            error = ((warp(second, forward) - first) / 2).square().mean(dim=1)
            counted = visible | ~visible.any(dim=(1, 2), keepdim=True)
            mean_error = (error * counted).sum(dim=(1, 2)) / counted.sum(dim=(1, 2))
            visible_fraction = visible.float().mean(dim=(1, 2))
            means = magnitude.mean(dim=(1, 2)), _average_top_fraction(magnitude)
            rows += torch.stack([*means, mean_error, visible_fraction], dim=1).tolist()
        return np.array(rows, dtype=np.float32).T.copy()


def compute_visibility_mask(
    forward: Tensor, backward: Tensor, boundary_tolerance: float = _BOUNDARY_TOLERANCE
) -> Tensor:
    """Compute a boolean mask (N, H, W) of the pixels that remain visible in the second frame.

    `forward` and `backward` are the flows (N, 2, H, W) between the two frames. A pixel is masked
    out if it fails the forward-backward consistency check, lies on a motion boundary, or leaves the
    frame. The first two criteria follow arXiv 1604.08610, with the roles of the forward and
    backward flows swapped.
    """
    height, width = forward.shape[2:]
    back = warp(backward, forward)
    squared_norm = forward.square().sum(dim=1)
    consistent = (forward + back).square().sum(dim=1) <= 0.01 * (
        squared_norm + back.square().sum(dim=1)
    ) + 0.5
    slope_x = F.pad(forward.diff(dim=3), (0, 1)).square().sum(dim=1)
    slope_y = F.pad(forward.diff(dim=2), (0, 0, 0, 1)).square().sum(dim=1)
    smooth = slope_x + slope_y <= 0.01 * squared_norm + boundary_tolerance
    x = forward[:, 0] + torch.arange(width, device=forward.device)
    y = forward[:, 1] + torch.arange(height, device=forward.device)[:, None]
    inside = (x >= 0) & (x <= width - 1) & (y >= 0) & (y <= height - 1)
    return consistent & smooth & inside


def _iter_frame_pairs(frames: ClipFrames, device: str) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield batches of (frames, next frames), each of shape (N, 3, H, W) in [-1, 1]."""
    size = max(1, _MAX_BATCH_PIXELS // (frames.shape[1] * frames.shape[2]))
    for part in iter_batches(frames, size, overlap=1):
        chunk = torch.from_numpy(part).to(device)
        pixels = rearrange(chunk, "n h w c -> n c h w").contiguous().float() / 127.5 - 1
        yield pixels[:-1], pixels[1:]


def _average_top_fraction(length: Tensor) -> Tensor:
    """Average the top TOP_FLOW_FRACTION of the values in each map: (N, H, W) -> (N,)."""
    flat = length.flatten(1)
    count = max(1, int(TOP_FLOW_FRACTION * flat.shape[1]))
    return flat.topk(count, dim=1, sorted=False).values.mean(dim=1)
