"""Long video generation with overlapping temporal windows.

FreeNoise (arXiv 2310.15169) generates F > N frames with an N-frame model, using two techniques:

- Noise rescheduling repeats the initial noise of the first N frames, shuffled in groups of S
  frames. All windows then start from nearly the same noise and show the same content.
- Window-based attention fusion computes temporal attention in windows of N frames with stride S,
  and averages the outputs for each frame with weights that peak at the window center.

This module uses FreeNoise's window weights, but averages the model's predictions instead of its
attention outputs, as in MultiDiffusion (arXiv 2302.08113) and Gen-L-Video (arXiv 2305.18264). Every
layer therefore sees exactly N frames, including the temporal convolutions, the group norms and the
frame index embedding, which restarts at 0 in each window. Activation memory does not depend on F,
and each additional window costs one more forward pass.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from demo_t2v.diffusion.guidance import Denoiser


def get_default_stride(window_frames: int, model_stride: int | None = None) -> int:
    """Return the model's stride, limited to one window, or half a window if the model has none."""
    stride = window_frames // 2 if model_stride is None else model_stride
    return max(1, min(window_frames, stride))


def count_denoised_frames(num_frames: int, window_frames: int, window_stride: int) -> int:
    """Return the number of frames to denoise, of which the first `num_frames` are kept.

    Windows that do not overlap show unrelated positions, so averaging two of them gives a ghost
    image. With such windows, the video is extended to the end of its last window.
    """
    if window_stride != window_frames or not 0 < window_frames < num_frames:
        return num_frames
    return -(-num_frames // window_frames) * window_frames


def split_windows(
    num_frames: int, window_frames: int, window_stride: int | None = None
) -> list[slice]:
    """Split a video into windows of `window_frames` frames, `window_stride` frames apart.

    The stride defaults to half a window. The last window is aligned with the end of the video, so
    its overlap with the previous window may be larger than usual. A video of at most
    `window_frames` frames forms a single window.

    Raises:
        ValueError: If `window_frames` is less than 1, or the stride is not in [1, window_frames].
    """
    if window_frames < 1:
        raise ValueError(f"`window_frames` must be at least 1, but got {window_frames}.")
    if window_stride is None:
        window_stride = get_default_stride(window_frames)
    if not 1 <= window_stride <= window_frames:
        raise ValueError(
            f"`window_stride` must be between 1 and the window length of {window_frames} frames, "
            f"but got {window_stride}."
        )
    last = max(0, num_frames - window_frames)
    starts = [*range(0, last, window_stride), last]
    return [slice(start, min(start + window_frames, num_frames)) for start in starts]


def compute_window_weights(
    windows: Sequence[slice], device: torch.device | None = None
) -> list[Tensor]:
    """Return the per-frame blending weights (N,) of each window.

    The weights are triangular, such as 1, 2, 3, 2, 1, and are normalized so that they sum to 1 over
    all windows that contain a given frame.
    """
    weights = []
    for window in windows:
        index = torch.arange(1.0, window.stop - window.start + 1, device=device)
        weights.append(torch.minimum(index, index.flip(0)))
    total = torch.zeros(windows[-1].stop, device=device)
    for window, weight in zip(windows, weights, strict=True):
        total[window] += weight
    return [weight / total[window] for window, weight in zip(windows, weights, strict=True)]


def average_windows(parts: Sequence[Tensor], windows: Sequence[slice], dim: int) -> Tensor:
    """Merge per-window tensors along the frame axis `dim`, weighted by `compute_window_weights`."""
    shape = list(parts[0].shape)
    shape[dim] = windows[-1].stop
    average = parts[0].new_zeros(shape)
    trailing = [1] * (len(shape) - 1 - dim)
    weights = compute_window_weights(windows, average.device)
    for part, window, weight in zip(parts, windows, weights, strict=True):
        frames = average.narrow(dim, window.start, part.shape[dim])
        frames += part * weight.to(part).view(-1, *trailing)
    return average


def fuse_windows(denoiser_of: Callable[[slice], Denoiser], windows: Sequence[slice]) -> Denoiser:
    """Build a full-length denoiser that averages the predictions for overlapping windows.

    `denoiser_of(window)` must return the denoiser for that window. Windows are processed
    sequentially at each step.
    """

    def fused(latents: Tensor, timestep: Tensor) -> Tensor:
        parts = [denoiser_of(window)(latents[:, :, window], timestep) for window in windows]
        return average_windows(parts, windows, dim=2)

    return fused


def reschedule_noise(
    noise: Tensor,
    num_frames: int,
    window_stride: int,
    generator: torch.Generator | list[torch.Generator] | None = None,
) -> Tensor:
    """Extend initial noise from (B, C, N, H, W) to (B, C, F, H, W) by noise rescheduling.

    After the first N frames, each group of `window_stride` frames is a shuffled copy of the group N
    frames earlier. Each video is shuffled independently, and `generator` can be a list with one
    generator per video.
    """
    window_frames = noise.shape[2]
    generators = generator if isinstance(generator, list) else [generator] * len(noise)
    orders = []
    for rng in generators:
        device = rng.device if rng else None
        order = list(range(window_frames))
        for start in range(window_frames, num_frames, window_stride):
            group = order[start - window_frames :][:window_stride]
            shuffled = torch.randperm(len(group), generator=rng, device=device).tolist()
            order += [group[index] for index in shuffled]
        orders.append(torch.tensor(order[:num_frames], device=noise.device))
    return torch.stack([video[:, order] for video, order in zip(noise, orders, strict=True)])
