"""Tests that a time range in frames counts the file's own frames, even if their rate varies."""

from fractions import Fraction

import numpy as np
import pytest

from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.shards import ShardedClips, write_shards
from demo_t2v.data.clips.table_clips import ClipTable, read_table_clips
from demo_t2v.data.video import frame_spans
from demo_t2v.data.video.reading import sample_video
from demo_t2v.data.video.sampling import ClipSamplingConfig, TimeRange
from helpers.numbered_videos import numbers, write_numbered, write_variable_rate

RANGES = [(0, 16), (20, 36), (100, 116), (134, 150)]


@pytest.fixture(params=["a.mp4", "a.mkv"])
def video(request, tmp_path):
    """MP4 reports the mean rate of 15 fps, and Matroska the nominal rate of 20 fps."""
    return write_variable_rate(tmp_path / request.param)


def open_clips(video, ranges, **options):
    rows = [f"{video.name},{start},{end},from {start}" for start, end in ranges]
    table = "\n".join(["file_name,start_frame,end_frame,caption", *rows])
    video.with_name("metadata.csv").write_text(table)
    return VideoClips(video.parent, video.parent, resolution=32, **options)


@pytest.mark.parametrize("fps", [3, 30])
def test_training_and_shards_get_exactly_the_frames_of_a_range(video, fps):
    clips = open_clips(video, RANGES, fps=fps)
    expected = {f"from {start}": [*range(start, end)] for start, end in RANGES}
    trained = [clips.clip(row, 0) for row in range(len(clips))]
    assert {clip.caption: numbers(clip.frames) for clip in trained} == expected
    write_shards(clips, video.with_name("shards"))
    stream = ShardedClips(video.with_name("shards"), fps=fps, resolution=32)
    assert {clip.caption: numbers(clip.frames) for clip in stream} == expected


def test_clips_across_a_change_of_rate_keep_their_speed(video):
    clips = open_clips(video, [(40, 70)], frames=4, fps=2.5)
    for seed in range(8):
        found = numbers(clips.clip(0, seed).frames)
        assert found[0] >= 40
        assert found[-1] < 70
        seconds = [n / 10 if n < 50 else 5 + (n - 50) / 20 for n in found]
        assert np.diff(seconds) == pytest.approx([0.4] * 3, abs=0.11)


def test_real_videos_get_the_frames_of_a_range(video):
    open_clips(video, [(20, 40), (100, 120)])
    bounds = []
    for clip in read_table_clips(ClipTable(video.parent)):
        sampling = ClipSamplingConfig(8, 1, 32, time_range=clip.part.time_range)
        first, *_, last = numbers(sample_video(video, sampling, None))
        bounds.append((first, last))
    # The second part is faster than the video's mean rate, at which it is read.
    assert bounds in ([(20, 39), (100, 118)], [(20, 39), (100, 119)])


def test_length_of_the_video_is_its_own_frame_count(video):
    whole = numbers(sample_video(video, ClipSamplingConfig(4, 0.1, 32), None))
    for start, is_cut in [(0, False), (900, True)]:
        clips = open_clips(video, [(start, start + 150)], frames=4, fps=0.1)
        clips.open_rows([0])
        assert (clips.checks[0].is_cut, numbers(clips.clip(0, 0).frames)) == (is_cut, whole)
    clips = open_clips(video, [(160, 190)])
    clips.open_rows([0])
    assert "outside the video, which lasts 150 frames" in clips.checks[0].problem


@pytest.mark.parametrize("container", ["mp4", "matroska"])
def test_constant_rate_with_rounded_timestamps_keeps_its_range(tmp_path, container):
    file = write_numbered(tmp_path / "a.mp4", 90, Fraction(30000, 1001), (32, 32), container)
    assert open_clips(file, [(20, 40)]).get_time_range(0) == TimeRange(20, 40, in_frames=True)


def test_large_file_is_read_in_full_only_if_its_header_allows_a_variable_rate(video, monkeypatch):
    monkeypatch.setattr(frame_spans, "_MAX_INDEXED_BYTES", 0)
    assert frame_spans.FrameIndex.read_if_needed(video)
    assert not frame_spans.FrameIndex.read_if_needed(
        write_numbered(video.with_name("even.mp4"), 20)
    )
