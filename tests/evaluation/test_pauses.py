"""Tests for videos that store a pause as one long frame."""

import tracemalloc
from fractions import Fraction

import av
import numpy as np
import pytest
from PIL import Image

from demo_t2v.data.video import ClipSamplingConfig
from demo_t2v.data.video.sampling import ConsecutiveSampling
from demo_t2v.evaluation import frame_stream
from demo_t2v.evaluation.videos import VideoSource


def write_animation(file, levels, duration=100):
    first, *rest = (Image.new("RGB", (16, 16), (20 * level,) * 3) for level in levels)
    first.save(file, save_all=True, append_images=rest, duration=duration, lossless=True)
    return file


def read_levels(file, sampling=None):
    clip = VideoSource(file.name, file).read(sampling)
    return np.rint(clip.frames[:, 0, 0, 0] / 20).tolist(), clip.fps


@pytest.mark.parametrize("name", ["a.gif", "a.webp"])
@pytest.mark.parametrize("levels", [[0, 1, 2, 2, 2, 2], [0, 0, 0, 0, 0, 1], [0, 1, 1, 2, 2, 3]])
@pytest.mark.parametrize("limit", [0, 10**6])
def test_merged_frames_are_restored(tmp_path, monkeypatch, name, levels, limit):
    monkeypatch.setattr(frame_stream, "MAX_DECODED_BYTES", limit)
    file = write_animation(tmp_path / name, levels)
    assert read_levels(file) == (levels, 10)
    assert read_levels(file, ClipSamplingConfig(3, 5, 16)) == (levels[::2], 5)


@pytest.mark.parametrize("name", ["a.gif", "a.webp"])
@pytest.mark.parametrize("duration", [0, [20, 30, 20, 30]])
def test_rounded_or_missing_delays_are_not_pauses(tmp_path, name, duration):
    file = write_animation(tmp_path / name, range(4), duration)
    assert len(read_levels(file)[0]) == 4


def test_variable_rate_video_is_read_as_stored_unless_sampled(tmp_path):
    with av.open(tmp_path / "a.mkv", "w") as container:
        stream = container.add_stream("ffv1", 10, width=16, height=16)
        for time in (0, 1, 4, 5):
            frame = av.VideoFrame.from_ndarray(np.full((16, 16, 3), 20 * time, np.uint8))
            frame.pts, frame.time_base = time, Fraction(1, 10)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    assert read_levels(tmp_path / "a.mkv") == ([0, 1, 4, 5], 10)
    by_time = read_levels(tmp_path / "a.mkv", ClipSamplingConfig(6, 10, 16))
    assert by_time == ([0, 1, 1, 1, 4, 5], 10)
    assert read_levels(tmp_path / "a.mkv", ConsecutiveSampling(3, 5, 16)) == ([0, 1, 4], 10)


def test_long_pause_is_restored_without_copies_in_memory(tmp_path):
    """The pause of one minute is 1.9 GB of frames."""
    images = [Image.new("RGB", (1024, 1024), (level,) * 3) for level in (0, 20, 40)]
    file = tmp_path / "a.gif"
    images[0].save(file, save_all=True, append_images=images[1:], duration=[100, 60_000, 100])
    tracemalloc.start()
    levels = [frame[0, 0, 0] for frame in VideoSource(file.name, file).read(None).stream]
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert levels == [0, *[20] * 600, 40]
    assert peak < 100e6
