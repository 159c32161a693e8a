"""Tests for the frame indices of a clip, against values worked out from their definitions."""

from fractions import Fraction
from types import SimpleNamespace

import numpy as np
import pytest

from demo_t2v.core.errors import VideoError
from demo_t2v.data.video.sampling import ClipSamplingConfig, ConsecutiveSampling

SAMPLING = ClipSamplingConfig(frames=3, fps=4)


@pytest.mark.parametrize(
    ("total", "rate", "expected"),
    [
        pytest.param(9, 12, {(0, 3, 6), (1, 4, 7), (2, 5, 8)}, id="two spare frames"),
        pytest.param(8, 12, {(0, 3, 6), (1, 4, 7)}, id="one spare frame"),
        pytest.param(7, 12, {(0, 3, 6)}, id="exact fit"),
        pytest.param(6, 12, {(0, 2, 5)}, id="short video"),
        pytest.param(3, 12, {(0, 1, 2)}, id="shortest video"),
        pytest.param(9, 14, {(0, 3, 7), (1, 4, 8)}, id="fractional stride"),
        pytest.param(4, 2, {(0, 1, 2), (1, 2, 3)}, id="low frame rate"),
    ],
)
def test_every_possible_clip_is_sampled(total, rate, expected):
    rng = np.random.default_rng(0)
    clips = {tuple(SAMPLING.sample_indices(total, Fraction(rate), rng)) for _ in range(60)}
    assert clips == expected
    assert tuple(SAMPLING.sample_indices(total, Fraction(rate), None)) == min(expected)


def test_frames_are_repeated_only_on_request():
    with pytest.raises(VideoError, match="has 2 frames, but a clip needs 3"):
        SAMPLING.sample_indices(2, Fraction(12), None)
    repeating = ClipSamplingConfig(frames=5, fps=4, repeat_frames=True)
    assert repeating.sample_indices(3, Fraction(12), None) == [0, 0, 1, 1, 2]
    assert repeating.sample_indices(1, Fraction(12), None) == [0] * 5


@pytest.mark.parametrize(
    ("total", "rate", "count"), [(18, 12, 1), (19, 12, 4), (27, 12, 4), (28, 12, 5), (6, 2, 1)]
)
def test_video_is_split_if_it_is_longer_than_two_clips(total, rate, count):
    assert SAMPLING.count_segments(total, Fraction(rate)) == count


@pytest.mark.parametrize(("piece", "start"), [(0, 0), (1, 6), (2, 15), (3, 20)])
def test_segments_share_an_offset_and_stay_inside_the_video(piece, start):
    sampling = ClipSamplingConfig(frames=3, fps=4, piece=piece)
    rng = SimpleNamespace(random=lambda: 0.75)
    assert sampling.sample_indices(27, Fraction(12), rng) == [start, start + 3, start + 6]


@pytest.mark.parametrize(
    ("total", "rate", "fps"), [(9, "12", 4), (9, "11.99", 4), (5, "12", 6), (9, "2", 2)]
)
def test_clip_reports_its_actual_frame_rate(total, rate, fps):
    assert SAMPLING.compute_clip_fps(total, Fraction(rate)) == fps


def test_consecutive_sampling_ignores_the_frame_rate():
    assert ConsecutiveSampling(frames=3, fps=4).sample_indices(9, Fraction(12), None) == [0, 1, 2]
