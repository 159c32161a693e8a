"""Tests for the flow estimator of the metrics and figures, on frames with known motion."""

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from demo_t2v.evaluation.extractors.flow import FlowStatisticsExtractor
from demo_t2v.evaluation.metrics.motion import dynamic_degree, flow_score, warp_error
from demo_t2v.evaluation.metrics.motion_similarity import compare_motion, describe_motion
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


def add_blotches(video, scale, strength, channels=3):
    """Add smooth noise that changes in every frame of a video (F, 3, H, W)."""
    frames, _, height, width = video.shape
    noise = torch.randn(frames, channels, height // scale, width // scale)
    noise = F.interpolate(noise, (height, width), mode="bicubic")
    return video + strength * noise / noise.std()


def slide_square(side, step, size=128):
    """Draw five frames in which a textured square moves right, before a plain sky and ground."""
    video = torch.linspace(0.5, 0.8, size)[:, None].repeat(5, 3, 1, size)
    video[:, :, 5 * size // 8 :] = torch.tensor([0.3, 0.6, 0.2])[:, None, None]
    square, corner = F.interpolate(torch.rand(1, 3, 6, 6), side), size // 3
    for number, frame in enumerate(video):
        left = corner + number * step
        frame[:, corner : corner + side, left : left + side] = square
    return video


def measure_flow(video):
    return flow_score(to_clip(video), FlowStatisticsExtractor.from_lucas_kanade())["pixels"]


@pytest.mark.parametrize(
    ("size", "scale", "strength", "channels"),
    [(128, 8, 0.02, 3), (128, 16, 0.1, 3), (128, 8, 0.05, 1), (64, 4, 0.05, 1), (256, 16, 0.03, 3)],
)
def test_blotches_are_not_motion(size, scale, strength, channels):
    clip = to_clip(add_blotches(slide_square(size // 3, 0, size), scale, strength, channels))
    flow = FlowStatisticsExtractor.from_lucas_kanade()
    assert flow_score(clip, flow)["pixels"] < 0.02
    assert dynamic_degree(clip, flow) == 0
    assert warp_error(clip, flow)["error"] == pytest.approx(2 * strength**2, rel=0.15)
    moving = describe_motion(to_clip(slide_square(40, 3)).frames, 8)
    assert abs(compare_motion(describe_motion(clip.frames, 8), moving)) < 0.05


@pytest.mark.parametrize(("side", "step"), [(40, 3), (40, 1), (12, 2)])
def test_blotches_and_flicker_neither_hide_an_object_nor_add_to_it(side, step):
    video = slide_square(side, step)
    clean = measure_flow(video)
    assert clean == pytest.approx(step * (side / 128) ** 2, rel=0.5)
    gains = torch.tensor([1, 0.7, 1, 0.8, 0.6]).view(-1, 1, 1, 1)
    for altered in (gains * video, add_blotches(video, 8, 0.02)):
        assert measure_flow(altered) == pytest.approx(clean, rel=0.5)


def test_blotches_do_not_hide_a_slow_pan():
    image = texture(128, 132)
    video = torch.cat([image[..., left : left + 128] for left in range(4)])
    assert measure_flow(add_blotches(video, 8, 0.03)) == pytest.approx(1, rel=0.3)


def add_changing_star(video, radius, step):
    """Draw a dark star that moves right, and has another outline and texture in every frame."""
    size = video.shape[-1]
    y, x = torch.meshgrid(
        torch.arange(size) - size / 2, torch.arange(size) - size / 4, indexing="ij"
    )
    video = video.clone()
    for number, frame in enumerate(video):
        shifted = x - number * step
        outline = radius * (1 + 0.3 * torch.sin(5 * torch.atan2(y, shifted) + 2 * number))
        is_inside = torch.hypot(shifted, y) < outline
        frame[:, is_inside] = 0.3 * texture(size, size)[0][:, is_inside]
    return video


@pytest.mark.parametrize(("radius", "step"), [(12, 22), (24, 28)])
@pytest.mark.parametrize("gain", [1, 0.3], ids=["bright", "dark"])
def test_object_that_jumps_and_changes_its_shape_is_motion(radius, step, gain):
    video = add_changing_star(texture(128, 128).repeat(3, 1, 1, 1), radius, step)
    expected = step * torch.pi * (radius / 128) ** 2
    assert measure_flow(gain * video) == pytest.approx(expected, rel=0.4)


def test_pan_is_measured_over_fine_texture_that_changes_in_every_frame():
    ground = 0.35 + 0.3 * texture(128, 152)
    video = torch.cat([ground[..., left : left + 128] for left in range(0, 32, 8)])
    assert measure_flow(add_blotches(video, 4, 0.03)) == pytest.approx(8, rel=0.35)


def test_sharp_specks_are_not_a_jumping_object():
    video = add_blotches(texture(128, 128).repeat(5, 1, 1, 1), 4, 0.05)
    video[..., 56:80, :] = add_blotches(video[..., 56:80, :], 4, 0.15)
    assert measure_flow(video) < 0.02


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
