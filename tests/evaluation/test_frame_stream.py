"""Long videos are scored without holding their frames in memory."""

import tracemalloc
from dataclasses import replace

import numpy as np
import pytest

from demo_t2v.core.errors import VideoError
from demo_t2v.data.video import write_video
from demo_t2v.evaluation import frame_stream
from demo_t2v.evaluation.all_metrics import make_metrics
from demo_t2v.evaluation.benchmark_config import FeatureExtractorConfig
from demo_t2v.evaluation.frame_stream import FrameStream, iter_batches, scan_video
from demo_t2v.evaluation.measurement import compute_metrics
from demo_t2v.evaluation.videos import VideoSource


def write(file, length, video_format="mp4", size=32):
    image = np.random.default_rng(0).integers(256, size=(size // 4, size // 4, 3), dtype=np.uint8)
    frames = [np.roll(image.repeat(4, 0).repeat(4, 1), n, 1) for n in range(length)]
    write_video(np.stack(frames), file, 24, video_format)
    return file


def score(file, cache=None):
    metrics, _ = make_metrics(FeatureExtractorConfig(feature_cache=cache), False, "cpu")
    return compute_metrics(metrics, [VideoSource(file.name, file)], subject="")


@pytest.mark.parametrize(
    ("name", "video_format"), [("a.mp4", "mp4"), ("a.gif", "gif"), ("a", "png")]
)
def test_streaming_changes_no_score_and_no_cache_key(tmp_path, monkeypatch, name, video_format):
    file = write(tmp_path / name, 11, video_format)
    in_memory = score(file, tmp_path / "first")
    monkeypatch.setattr(frame_stream, "MAX_DECODED_BYTES", 5000)
    assert isinstance(VideoSource(name, file).read().stream, FrameStream)
    assert score(file, tmp_path / "second") == in_memory
    first, second = ({f.name for f in tmp_path.glob(f"{n}/**/*.npy")} for n in ("first", "second"))
    assert first == second != set()


def test_memory_does_not_grow_with_the_length(tmp_path, monkeypatch):
    monkeypatch.setattr(frame_stream, "MAX_DECODED_BYTES", 0)
    score(write(tmp_path / "warm-up.mp4", 2))
    file = write(tmp_path / "a.mp4", 48, size=256)
    tracemalloc.start()
    try:
        score(file)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 30 * 256 * 256 * 3


@pytest.mark.parametrize("key", [3, slice(None, None, 3), [0, 0, 4, 4, 6]])
def test_a_stream_is_indexed_like_an_array(tmp_path, key):
    frames, _ = scan_video(write(tmp_path / "a.mp4", 7))
    stream = FrameStream(tmp_path / "a.mp4", range(7), frames.shape[1:])
    assert stream[key].shape == frames[key].shape
    np.testing.assert_array_equal([*stream[key]], frames[key])


@pytest.mark.parametrize(
    ("overlap", "expected"), [(0, [[0, 1], [2, 3], [4]]), (1, [[0, 1, 2], [2, 3, 4]])]
)
def test_batches_cover_all_frames(overlap, expected):
    assert [batch.tolist() for batch in iter_batches(np.arange(5), 2, overlap)] == expected


def test_a_video_that_was_replaced_by_a_shorter_one_is_named(tmp_path):
    stream = FrameStream(write(tmp_path / "a.mp4", 3), range(7), (32, 32, 3))
    with pytest.raises(VideoError, match=r"a\.mp4: The video has changed"):
        list(stream)


def test_a_custom_metric_still_gets_an_array(tmp_path, monkeypatch):
    video = VideoSource("a.mp4", write(tmp_path / "a.mp4", 5))
    expected = video.read().frames
    monkeypatch.setattr(frame_stream, "MAX_DECODED_BYTES", 0)
    clip = video.read()
    assert clip.frames.mean() == expected.mean()
    assert len(replace(clip, frames=clip.frames[:2]).stream) == 2
