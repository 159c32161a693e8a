"""Tests for the flow estimator of the metrics and figures, on frames with known motion."""

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from demo_t2v.evaluation.extractors.flow import FlowStatisticsExtractor
from demo_t2v.evaluation.metrics.motion import dynamic_degree, flow_score, warp_error
from demo_t2v.evaluation.videos import VideoClip
from demo_t2v.losses.optical_flow import resize, warp
from demo_t2v.visualization import normalized_flow
from demo_t2v.visualization.frame_overlays import draw_flow


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


def texture(height, width):
    """Sample an image (1, 3, H, W) in [0, 1] with structure at several scales."""
    grids = (torch.rand(1, 3, cells, cells) for cells in (4, 8, 16, 48))
    return sum(F.interpolate(grid, (height, width), mode="bilinear") for grid in grids) / 4


def estimate(first, second):
    return normalized_flow.estimate_flow(2 * first - 1, 2 * second - 1)[0]


def to_clip(*images):
    frames = (255 * torch.cat(images).clamp(0, 1)).round().byte()
    return VideoClip("clip", frames.movedim(1, -1).numpy(), 8)


@pytest.mark.parametrize("size", [64, 160])
@pytest.mark.parametrize(
    "gains", [(1, 1.1, 0.9, 1.2), (1, 0.6, 0.3, 0, 0.5)], ids=["flicker", "fade"]
)
def test_lighting_and_noise_are_not_motion(size, gains):
    image = texture(size, size)
    clip = to_clip(*(gain * (image + 0.01 * torch.randn_like(image)) for gain in gains))
    flow = FlowStatisticsExtractor.from_lucas_kanade()
    assert flow_score(clip, flow)["pixels"] < 0.15
    assert dynamic_degree(clip, flow) == 0
    assert warp_error(clip, flow)["error"] > 0.005


def test_flicker_draws_no_arrows():
    image = texture(64, 64)
    figures = [draw_flow([to_clip(image, gain * image).frames]) for gain in (1, 1.3)]
    assert np.array_equal(*figures)


@pytest.mark.parametrize(
    ("height", "width", "x", "y"), [(64, 64, 1, 0), (131, 217, 12, 5), (1080, 1920, 40, 9)]
)
def test_pan_is_measured_during_a_fade_and_under_a_plain_sky(height, width, x, y, monkeypatch):
    def resize_like_cuda(frames, size):
        assert frames.shape[2] < 90 * size[0]
        return resize(frames, size)

    monkeypatch.setattr(normalized_flow, "resize", resize_like_cuda)
    image = texture(height + y, width + x)
    image[..., : height // 4, :] = 0.6
    flow = estimate(image[..., y:, x:], 0.8 * image[..., :height, :width])
    assert flow.mean(dim=(1, 2)).tolist() == pytest.approx([x, y], abs=0.05 * x)


def test_zoom_is_measured():
    image, ramp = texture(128, 128), torch.linspace(-3, 3, 128)
    truth = torch.stack(torch.meshgrid(ramp, ramp, indexing="xy"))
    assert (estimate(warp(image, truth[None]), image) - truth).abs().mean() < 0.15


@pytest.mark.parametrize("step", [8, 24])
@pytest.mark.parametrize("is_plain", [False, True])
def test_object_moves_without_its_background(is_plain, step):
    first = torch.full((1, 3, 224, 224), 0.8) if is_plain else texture(224, 224)
    second, patch = first.clone(), texture(64, 64)
    first[..., 80:144, 80:144] = second[..., 80:144, 80 + step : 144 + step] = patch
    flow = estimate(*(frame + 0.005 * torch.randn_like(frame) for frame in (first, second)))
    assert flow[0, 80:144, 80:144].median() == pytest.approx(step, rel=0.2)
    assert torch.hypot(*flow[:, :70]).mean() < 0.1
    if step == 8:
        assert torch.hypot(*flow).mean() == pytest.approx(step * (64 / 224) ** 2, rel=0.4)


def test_warp_error_covers_a_shimmering_still():
    image = texture(128, 128)
    jitter = resize(0.6 * torch.randn(1, 2, 16, 16), (128, 128))
    clip = to_clip(image, warp(image, jitter))
    assert warp_error(clip, FlowStatisticsExtractor.from_lucas_kanade())["visible"] > 0.9


@pytest.mark.parametrize("size", [(1, 1), (2, 50), (33, 3), (24, 24)])
def test_tiny_frames_have_finite_flow(size):
    flow = estimate(*torch.rand(2, 1, 3, *size))
    assert flow.shape == (2, *size)
    assert flow.isfinite().all()
