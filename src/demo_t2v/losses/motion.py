"""The four loss terms of DEMO (arXiv 2410.24219), whose weighted sum is eq. 10.

Each function returns a scalar averaged over the batch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

import torch
from einops import rearrange
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.core.transfers import upload
from demo_t2v.losses.optical_flow import FlowEstimator, resize, resize_flow, video_flow

MIN_FLOW_NORM: Final = 1e-2
"""Lower bound, in pixels, on the flow norm that is used to normalize the cosine similarity. If a
clip's flow has a smaller norm, the similarity shrinks toward zero."""
MIN_SPAN: Final = 1e-4
"""Epsilon added to the value range of each attention map during normalization, so that nearly flat
maps are not amplified."""


def diffusion_loss(prediction: Tensor, target: Tensor, weights: Tensor | None = None) -> Tensor:
    """Compute the diffusion loss (eq. 1 and 2), the mean squared error of the prediction.

    Args:
        prediction: Model output of shape (B, ...).
        target: Noise or velocity of the same shape.
        weights: Optional weights of shape (B,), or of the prediction's rank and broadcast to it.

    Raises:
        ValueError: If the shapes differ, or `weights` has another shape.
    """
    _check_shapes("prediction", prediction, "target", target)
    return _weighted_mean((prediction - target).square(), weights)


def text_motion_loss(
    maps: Sequence[Tensor],
    estimator: FlowEstimator,
    real_flow: Tensor,
    size: int = 32,
    prompted: Tensor | None = None,
    together: bool = False,
) -> Tensor:
    """Compute the text-motion loss (eq. 3 to 5).

    The loss is the negative cosine similarity between the optical flow of the [eot] attention maps
    and the flow of the real clip. Attention maps of the same resolution are averaged and then
    normalized to [-1, 1] per clip. The similarity is computed jointly over space and time, and
    averaged over resolutions and samples. The similarity is 0 if the clip or the attention map
    contains no motion.

    Averaging and upsampling the maps follows the official code. Eq. 5 instead averages one
    similarity per layer, and the paper downsamples the clip to the size of each map.

    Args:
        maps: One attention map (B, h, w, F) per motion transformer.
        estimator: The optical flow estimator for the maps.
        real_flow: Flow of the real clips, of shape (B, F-1, 2, H, W). It is detached and resized to
            match the maps.
        size: Minimum length of a map's shorter side. Smaller maps are upsampled bilinearly, because
            optical flow cannot be estimated meaningfully from only a few pixels.
        prompted: Mask (B,) that is True or 1 for the samples that have a motion prompt. All other
            samples contribute 0, because the unconditional prompt describes no motion.
        together: Whether maps that are upsampled to the same size share one call of the estimator.

    Raises:
        ValueError: If `maps` is empty, or differs from `real_flow` in batch size or frame count.
    """
    if prompted is not None:
        fraction, (real_flow, *chosen) = select_samples(prompted, real_flow, *maps)
        if not fraction:
            return attach_to_graph(real_flow.new_zeros(()), maps)
        return fraction * text_motion_loss(chosen, estimator, real_flow, size, together=together)
    by_resolution: dict[tuple[int, ...], list[Tensor]] = {}
    for attention in maps:
        by_resolution.setdefault(attention.shape, []).append(attention)
    if not by_resolution:
        raise ValueError(
            "The text-motion loss received no attention maps. It requires a model with motion "
            "transformers."
        )
    averages = [torch.stack(group).mean(dim=0) for group in by_resolution.values()]
    videos = [_map_to_video(average, real_flow, size) for average in averages]
    flows = _estimate_flows(estimator, videos, together)
    return -torch.stack([_flow_cosine_similarity(flow, real_flow) for flow in flows]).mean()


def regularization_loss(motion: Tensor, image: Tensor, prompted: Tensor | None = None) -> Tensor:
    """Compute the regularization loss (eq. 6), a negative text-image cosine similarity.

    Args:
        motion: The motion encoder's [eot] embeddings, of shape (B, D).
        image: CLIP image embeddings of each clip's middle frame, of shape (B, D).
        prompted: Mask (B,) that is True or 1 for the samples that have a motion prompt. All other
            samples contribute 0.

    Raises:
        ValueError: If the shapes differ.
    """
    _check_shapes("motion embedding", motion, "image embedding", image)
    if prompted is not None:
        fraction, (motion, image) = select_samples(prompted, motion, image)
        if not fraction:
            return motion.new_zeros(())
        return fraction * regularization_loss(motion, image)
    return -F.cosine_similarity(motion, image, dim=1).mean()


def video_motion_loss(
    predicted: Tensor, real: Tensor, space: Literal["x0", "eps"] = "x0"
) -> Tensor:
    """Compute the video-motion loss (eq. 7 to 9), the mean squared error of frame differences.

    Args:
        predicted: Predicted clean latents or noise, of shape (B, C, F, H, W).
        real: The corresponding ground truth.
        space: `"x0"` compares the frame differences of clean latents, as in the paper. `"eps"`
            compares the absolute frame differences of the noise, as in the official code.

    Raises:
        ValueError: If the shapes differ or are not those of videos, or if `space` is unknown.
    """
    _check_video_motion_inputs(predicted, real, space)
    differences = [latents.diff(dim=2) for latents in (predicted, real)]
    if space == "eps":
        differences = [difference.abs() for difference in differences]
    return (differences[0] - differences[1]).square().mean()


def select_samples(mask: Tensor, *tensors: Tensor) -> tuple[Tensor, list[Tensor]]:
    """Return the fraction of samples that `mask` (B,) selects, and those rows of each tensor.

    With a mask on the CPU, this function does not wait for the tensors' device.
    """
    if any(tensor.shape[:1] != mask.shape for tensor in tensors):
        raise ValueError(
            f"The mask must have one value per sample, but has shape {tuple(mask.shape)} for "
            f"batch sizes of {sorted({len(tensor) for tensor in tensors})}."
        )
    mask = mask.cpu().bool()
    rows = upload(mask.nonzero().flatten(), tensors[0].device)
    return mask.float().mean(), [tensor.index_select(0, rows) for tensor in tensors]


def attach_to_graph(loss: Tensor, unused: Sequence[Tensor]) -> Tensor:
    """Give `unused` zero gradients, because ZeRO-3 needs the same backward pass on every rank."""
    return sum((tensor[:0].sum().to(loss.dtype) for tensor in unused), loss)


def _estimate_flows(estimator: FlowEstimator, videos: list[Tensor], together: bool) -> list[Tensor]:
    """Estimate each video's flow. With `together`, videos of one shape are grouped in one call."""
    if not together:
        return [video_flow(estimator, video) for video in videos]
    flows: list[Tensor] = []
    for shape in dict.fromkeys(video.shape for video in videos):
        group = [video for video in videos if video.shape == shape]
        flows += video_flow(estimator, torch.cat(group)).chunk(len(group))
    return flows


def _map_to_video(attention: Tensor, real_flow: Tensor, size: int) -> Tensor:
    """Normalize an attention map (B, h, w, F) and upsample it to a video (B, 1, F, H, W)."""
    samples, height, width, frames = attention.shape
    if real_flow.shape[:2] != (samples, frames - 1):
        raise ValueError(
            f"The attention maps cover {samples} clips of {frames} frames, but the real flow "
            f"covers {real_flow.shape[0]} clips of {real_flow.shape[1] + 1} frames."
        )
    scale = max(1.0, size / min(height, width))
    shape = (round(height * scale), round(width * scale))
    return resize(rearrange(_normalize(attention), "b h w f -> b f h w"), shape)[:, None]


def _flow_cosine_similarity(flow: Tensor, real_flow: Tensor) -> Tensor:
    """Compute the mean cosine similarity between attention flow and real flow (eq. 5)."""
    shape = (flow.shape[3], flow.shape[4])
    real = resize_flow(rearrange(real_flow.detach(), "b f d h w -> (b f) d h w"), shape)
    real = rearrange(real, "(b f) d h w -> b (f d h w)", b=len(flow))
    return F.cosine_similarity(flow.flatten(1), real, dim=1, eps=MIN_FLOW_NORM).mean()


def _normalize(attention: Tensor) -> Tensor:
    """Rescale each sample of (B, ...) linearly to [-1, 1]."""
    samples = attention.float().flatten(1)
    low, high = samples.amin(1, keepdim=True), samples.amax(1, keepdim=True)
    normalized = (2 * samples - low - high) / (high - low + MIN_SPAN)
    return normalized.view_as(attention)


def _weighted_mean(errors: Tensor, weights: Tensor | None) -> Tensor:
    """Average errors (B, ...) with optional weights per sample, frame or pixel."""
    if isinstance(weights, Tensor) and weights.numel() > 1 and weights.shape != errors.shape[:1]:
        sizes = zip(weights.shape, errors.shape, strict=False)
        if weights.ndim != errors.ndim or any(size not in (1, full) for size, full in sizes):
            raise ValueError(
                f"`weights` must have shape (B,) or match each dimension of {tuple(errors.shape)} "
                f"or 1, such as (B, 1, F, 1, 1), but got {tuple(weights.shape)}."
            )
        return (weights * errors).mean()
    samples = errors.flatten(1).mean(dim=1)
    return samples.mean() if weights is None else (weights * samples).mean()


def _check_video_motion_inputs(predicted: Tensor, real: Tensor, space: str) -> None:
    _check_shapes("predicted", predicted, "real", real)
    if real.ndim != 5:
        raise ValueError(
            f"The video-motion loss expects (B, C, F, H, W), but got {real.ndim} dimensions. "
            "Reshape both tensors to that layout, for example with `x[None]` for a single clip."
        )
    if space not in ("x0", "eps"):
        raise ValueError(f"The video-motion space must be 'x0' or 'eps', but got {space!r}.")
    if real.shape[2] < 2:
        raise ValueError(f"The video-motion loss needs at least 2 frames, but got {real.shape[2]}.")


def _check_shapes(name: str, tensor: Tensor, other_name: str, other: Tensor) -> None:
    if tensor.shape != other.shape:
        raise ValueError(
            f"The {name} shape {tuple(tensor.shape)} must match the {other_name} shape "
            f"{tuple(other.shape)}."
        )
