"""Tests for sliding windows, noise rescheduling and long video generation."""

from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from demo_t2v.data.video import read_video
from demo_t2v.diffusion.windows import (
    compute_window_weights,
    fuse_windows,
    reschedule_noise,
    split_windows,
)
from demo_t2v.inference.outputs import read_manifest
from demo_t2v.pipeline import DemoPipeline
from helpers import in_process
from helpers.pipelines import differ, latents_of, seeded
from helpers.sensitive_model import make_sensitive_pipeline

SIZES = st.tuples(st.integers(1, 20), st.integers(1, 20)).map(lambda pair: (max(pair), min(pair)))
"""Pairs of a window length and a stride that does not exceed it."""


@given(st.integers(1, 300), SIZES)
def test_windows_cover_all_frames(num_frames: int, sizes: tuple[int, int]) -> None:
    windows = split_windows(num_frames, *sizes)
    assert windows[0].start == 0
    assert windows[-1].stop == num_frames
    assert {window.stop - window.start for window in windows} == {min(num_frames, sizes[0])}
    for first, second in pairwise(windows):
        assert 0 < second.start - first.start <= sizes[1]
        assert second.start <= first.stop


def test_split_windows_returns_the_expected_slices() -> None:
    assert split_windows(4, 4, 2) == [slice(0, 4)]
    assert split_windows(8, 4, 2) == [slice(0, 4), slice(2, 6), slice(4, 8)]
    assert split_windows(9, 4, 3) == [slice(0, 4), slice(3, 7), slice(5, 9)]


def test_invalid_windows_are_rejected() -> None:
    with pytest.raises(ValueError, match="`window_frames` must be at least 1, but got 0"):
        split_windows(8, 0)
    for stride in (0, 5):
        with pytest.raises(ValueError, match=f"`window_stride` must .* 4 frames, but got {stride}"):
            split_windows(8, 4, stride)


@given(st.integers(1, 100), SIZES)
def test_the_weights_of_a_frame_sum_to_one(num_frames: int, sizes: tuple[int, int]) -> None:
    windows, total = split_windows(num_frames, *sizes), torch.zeros(num_frames)
    for window, weight in zip(windows, compute_window_weights(windows), strict=True):
        assert weight.min() > 0
        total[window] += weight
    torch.testing.assert_close(total, torch.ones(num_frames))


def test_predictions_are_averaged_with_the_weights() -> None:
    """With weights 1, 2, 2, 1 and stride 2, frame 2 mixes the two windows in the ratio 2:1."""

    def denoiser_of(window: slice) -> Any:
        return lambda part, timestep: part * timestep + window.start

    latents, windows = torch.randn(1, 1, 6, 1, 1), [slice(0, 4), slice(2, 6)]
    fused = fuse_windows(denoiser_of, windows)(latents, torch.tensor(7))
    starts = torch.tensor([0, 0, 2 / 3, 4 / 3, 2, 2])
    torch.testing.assert_close(fused.flatten(), 7 * latents.flatten() + starts)


def test_rescheduled_noise_shuffles_groups_from_the_first_window() -> None:
    noise = torch.randn(2, 3, 8, 2, 2)
    long = reschedule_noise(noise, 30, 4, seeded(1, 2))
    assert long.shape == (2, 3, 30, 2, 2)
    assert torch.equal(long[:, :, :8], noise)
    for video, first in zip(long, noise, strict=True):
        frames = [
            next(n for n in range(8) if torch.equal(frame, first[:, n]))
            for frame in video.unbind(1)
        ]
        units = [frames[start : start + 4] for start in range(0, 30, 4)]
        assert [sorted(unit) for unit in units[:-1]] == [[0, 1, 2, 3], [4, 5, 6, 7]] * 3 + [
            [0, 1, 2, 3]
        ]
        assert len(set(units[-1])) == 2
        assert set(units[-1]) <= {4, 5, 6, 7}
        assert len({tuple(unit) for unit in units}) > 2


def test_rescheduled_noise_is_independent_of_the_batch() -> None:
    noise = torch.randn(3, 2, 4, 2, 2)
    together = reschedule_noise(noise, 13, 2, seeded(5, 6, 7))
    alone = reschedule_noise(noise[1:2], 13, 2, seeded(6))
    assert torch.equal(together[1:2], alone)
    one = reschedule_noise(noise, 13, 2, torch.Generator().manual_seed(1))
    assert torch.equal(one, reschedule_noise(noise, 13, 2, torch.Generator().manual_seed(1)))


PROMPTS = ["a car", "a pear"]
RISES, FALLS = "a car moves up", "a fish falls"


@pytest.fixture(scope="module")
def pipeline() -> DemoPipeline:
    """A pipeline whose UNet has a native length of 4 frames."""
    return make_sensitive_pipeline()


@pytest.fixture
def seen(pipeline: DemoPipeline) -> Iterator[list[int]]:
    """Record the number of frames in each UNet call."""
    frames: list[int] = []
    hook = pipeline.unet.register_forward_pre_hook(lambda _, args: frames.append(args[0].shape[2]))
    yield frames
    hook.remove()


def test_window_settings_do_not_affect_short_clips(pipeline: DemoPipeline, seen: list[int]) -> None:
    plain = latents_of(pipeline)
    assert torch.equal(latents_of(pipeline, window_frames=9, window_stride=1), plain)
    assert seen == [4, 4]


def test_a_long_video_is_denoised_in_windows(pipeline: DemoPipeline, seen: list[int]) -> None:
    shapes = []

    def record_shapes(
        _: Any, _step: int, _timestep: Any, tensors: dict[str, Tensor]
    ) -> dict[str, Tensor]:
        shapes.append((tensors["latents"].shape, tensors["clean"].shape))
        return tensors

    callback = {"callback_on_step_end": record_shapes}
    callback["callback_on_step_end_tensor_inputs"] = ["latents", "clean"]
    video = latents_of(pipeline, PROMPTS, num_frames=9, num_inference_steps=2, **callback)
    assert video.shape == (2, 4, 9, 4, 4)
    assert shapes == [(video.shape, video.shape)] * 2
    assert seen == [4] * 4 * 2  # windows from 0, 2, 4, 5; two steps
    seen.clear()
    latents_of(pipeline, num_frames=9, window_frames=6, window_stride=3)
    assert seen == [6] * 2


@pytest.mark.parametrize("stride", [2, 3])
def test_a_long_video_starts_from_rescheduled_noise(pipeline: DemoPipeline, stride: int) -> None:
    (generator,) = seeded(0)
    first_window = torch.randn(1, 4, 3, 2, 4, generator=generator)
    noise = reschedule_noise(first_window, 9, stride, generator)
    assert not torch.equal(noise, first_window.repeat(1, 1, 3, 1, 1))
    options = {"num_frames": 9, "height": 16, "window_frames": 3, "window_stride": stride}
    expected = latents_of(pipeline, latents=noise, **options)
    assert torch.equal(latents_of(pipeline, **options), expected)


def test_timeline_spans_all_windows(pipeline: DemoPipeline, seen: list[int]) -> None:
    plain = latents_of(pipeline, PROMPTS, motion_prompt=[RISES, FALLS], num_frames=10)
    seen.clear()
    timeline = [(0, RISES), (8, FALLS)]
    turns = latents_of(pipeline, PROMPTS, motion_prompt=[timeline, FALLS], num_frames=10)
    assert seen == [4] * 4  # from 0, 2, 4, 6
    assert differ(turns[0, :, 8:], plain[0, :, 8:])
    torch.testing.assert_close(turns[0, :, :6], plain[0, :, :6], atol=1e-4, rtol=1e-4)
    alone = latents_of(
        pipeline, PROMPTS[1], motion_prompt=FALLS, num_frames=10, generator=seeded(1)
    )
    torch.testing.assert_close(turns[1:], alone, atol=1e-4, rtol=1e-4)


def test_negative_timeline_spans_all_windows(pipeline: DemoPipeline) -> None:
    positive, _ = pipeline.encode_prompt("a car", "a car falls")
    plain, changed = (
        pipeline(
            prompt_embeds=positive,
            negative_prompt_embeds=pipeline.encode_prompt("a car", timeline, num_frames=8)[0],
            num_frames=8,
            generator=seeded(1),
            output_type="latent",
        ).frames
        for timeline in ([(0, FALLS)], [(0, FALLS), (6, RISES)])
    )
    assert differ(changed[:, :, 6:], plain[:, :, 6:])
    torch.testing.assert_close(changed[:, :, :4], plain[:, :, :4], atol=1e-4, rtol=1e-4)


def test_attention_maps_cover_all_windows(pipeline: DemoPipeline) -> None:
    """The first two frames belong to only one window."""
    noise = torch.randn(2, 4, 8, 4, 4)
    long, short = (
        pipeline(
            PROMPTS,
            num_frames=frames,
            latents=noise[:, :, :frames],
            output_attention=True,
            output_type="latent",
        ).attention
        for frames in (8, 4)
    )
    assert long.shape == (2, 1, 8, 4, 4)
    torch.testing.assert_close(long[:, :, :2], short[:, :, :2])


def test_cli_accepts_window_options(tmp_path: Path, flat_folder: Path) -> None:
    args = ("generate", "a car", "--model", flat_folder, "--steps", "1", "--frames", "9")
    done = in_process.run(tmp_path, *args, "--window-frames", "5", "--window-stride", "3")
    assert done.returncode == 0, done.stderr
    (entry,) = read_manifest(tmp_path / "outputs").values()
    settings = entry["settings"]
    assert (settings["window_frames"], settings["window_stride"]) == (5, 3)
    assert len(read_video(tmp_path / "outputs" / entry["file"])[0]) == 9
