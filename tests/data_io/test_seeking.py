"""Tests that a clip from any start has the frames of a sequential decode."""

import os
from bisect import bisect_right
from contextlib import closing
from fractions import Fraction
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import av
import numpy as np
import pytest
from av.video.reformatter import Interpolation, VideoReformatter

from demo_t2v.data.video import (
    ClipSamplingConfig,
    decoding,
    probe_video_length,
    read_video,
    sample_video,
)
from demo_t2v.training.data.upgrades import was_misread_before_0_9
from helpers.numbered_videos import numbers
from helpers.remuxed_videos import XVID, add_empty_keyframe, cut_end, cut_start, pack, remux, retime
from helpers.variations import slow_except
from helpers.video_kinds import KINDS, RATE, VARIABLE, Kind, write_kind

os.environ.setdefault("SVT_LOG", "1")  # errors only
EXACT = Interpolation.AREA | Interpolation.ACCURATE_RND | Interpolation.FULL_CHR_H_INT
OPEN_GOP = {"x264-params": "open-gop=1:bframes=3:b-adapt=0:scenecut=0:keyint=16"}
H264 = Kind("mp4", encoder=OPEN_GOP)
HEVC = Kind("mp4", "libx265")
MPEG2 = Kind("mpegts", "mpeg2video", encoder={"bf": "2", "g": "15"})
NO_B_FRAMES = Kind("mp4", encoder={"bf": "0"})


def remuxed(kind, container, *edits):
    return Kind(**vars(kind) | {"change": lambda file: remux(file, container, *edits)})


def concatenate(file: Path) -> None:
    file.write_bytes(2 * file.read_bytes())


SEEKABLE = KINDS | {
    "avi xvid, packed": remuxed(XVID, "avi", pack, retime()),
    "avi xvid, packed, empty keyframe": remuxed(XVID, "avi", pack, add_empty_keyframe, retime()),
    "avi xvid, packed, start cut": remuxed(XVID, "avi", pack, cut_start, retime()),
    "mkv xvid, packed": remuxed(XVID, "matroska", pack, retime()),
    "mp4 xvid, packed": remuxed(XVID, "mp4", pack, retime()),
    "avi mpeg4, start cut": remuxed(XVID, "avi", cut_start, retime()),
    "avi mpeg4, late video": Kind("avi", "mpeg4", start=80),
    "avi msmpeg4": Kind("avi", "msmpeg4"),
    "avi mpeg2": Kind("avi", "mpeg2video", encoder={"bf": "2"}),
    "avi h264, open GOP": Kind("avi", encoder=OPEN_GOP),
    "avi h264, audio": Kind("avi", audio=("libmp3lame", 4000)),
    "avi h264, late video": Kind("avi", start=200),
    "avi h264, start cut": remuxed(Kind("avi", encoder=OPEN_GOP), "avi", cut_start, retime()),
    "mp4 h264, timed in decode order": remuxed(H264, "mp4", retime()),
    "mkv h264, timed in decode order": remuxed(H264, "matroska", retime()),
    "mp4 hevc, timed in decode order": remuxed(HEVC, "mp4", retime()),
    "mp4 h264, start cut": remuxed(H264, "mp4", cut_start),
    "mkv h264, start cut": remuxed(H264, "matroska", cut_start),
    "mp4 hevc, start cut": remuxed(HEVC, "mp4", cut_start),
    "mp4 hevc, edit list": Kind("mp4", "libx265", hidden=15),
    "mp4 mpeg4, edit list": Kind("mp4", "mpeg4", hidden=14, encoder={"bf": "2"}),
    "mp4 mpeg4, variable rate": Kind("mp4", "mpeg4", times=VARIABLE, encoder={"bf": "2"}),
    "ts mpeg2, start cut": remuxed(MPEG2, "mpegts", cut_start),
    "mp4 h264, end cut off": remuxed(H264, "mp4", cut_end),
    "mkv h264, end cut off": remuxed(H264, "matroska", cut_end),
    "mkv h264, equal timestamps": remuxed(H264, "matroska", retime(lambda _: 0)),
    "mkv h264, paired timestamps": remuxed(NO_B_FRAMES, "matroska", retime(lambda n: n - n % 2)),
    "mkv h264, swapped timestamps": remuxed(NO_B_FRAMES, "matroska", retime(lambda n: n ^ (n > 1))),
    "ts h264, concatenated": Kind("mpegts", change=concatenate),
    "mpg mpeg2, concatenated": Kind("mpeg", "mpeg2video", change=concatenate),
}
SCANNED = {
    "mkv h264, one repeated timestamp": remuxed(
        NO_B_FRAMES, "matroska", retime(lambda n: n - (n == 50))
    ),
    "avi h264, wrong rate": remuxed(Kind("avi"), "avi", retime(lambda n: 2 * n)),
}
"""Faults that only a scan of the whole file finds before a clip is decoded."""
VIDEOS = SEEKABLE | SCANNED
QUICK_VIDEOS = (
    *SCANNED,
    "ts mpeg2, start cut",
    "mkv h264, swapped timestamps",
    "gif",
    "flv h264, cut off",
    "avi xvid, packed, empty keyframe",
    "avi mpeg4, late video",
    "ts h264, concatenated",
    "mp4 h264, open GOP",
    "mp4 h264, edit list",
    "mp4 h264, variable rate",
    "rm rv20",
    "raw h264",
    "ts h264, late video and longer audio",
    "flv h264, longer audio, piped",
)
"""These videos reach every branch of the reader that the others reach."""


def decode_in_order(file, is_truncated):
    """Return the stored times and center crops of all frames, without the code under test."""
    with av.open(str(file)) as container:
        stream = container.streams.video[0]
        stream.codec_context.thread_count = 1
        packets = (
            packet for packet in container.demux(stream) if not (is_truncated and packet.is_corrupt)
        )
        frames = [frame for packet in packets for frame in packet.decode()]
        times = [(frame.pts or 0) * stream.time_base for frame in frames]
    scaler = VideoReformatter()
    options = {"format": "rgb24", "interpolation": EXACT, "threads": 1}
    images = np.stack([scaler.reformat(frame, **options).to_ndarray() for frame in frames])
    _, height, width, _ = images.shape
    return times, images[:, :, (width - height) // 2 : (width + height) // 2]


def start_at(start):
    return SimpleNamespace(integers=lambda count: min(start, count - 1))


@pytest.mark.parametrize("starts", [4, pytest.param(200, marks=pytest.mark.extended)])
@pytest.mark.parametrize("name", slow_except(VIDEOS, *QUICK_VIDEOS))
def test_seeking_never_changes_the_frames(tmp_path, set_scanned, name, starts):
    kind = VIDEOS[name]
    if kind.codec not in av.codecs_available:
        pytest.skip(f"this FFmpeg has no encoder {kind.codec}")
    file = write_kind(tmp_path / "video", kind)
    times, images = decode_in_order(file, "cut off" in name)
    by_time = kind.times is VARIABLE or "cut off" in name or "ends early" in name
    if "cut off" not in name:
        assert len(read_video(file)[0]) == len(images)
    if name in KINDS:
        seconds = times[-1] - times[0] if kind.timed else Fraction(len(times) - 1, RATE)
        with closing(decoding.VideoReader(file)) as video:
            assert (video.last - video.first) * video.time_base == seconds
            assert type(video.rate) is type(video.time_base) is Fraction  # not AVRational
    rng = np.random.default_rng([*name.encode()])
    for is_scanned in (True,) if name in SCANNED else (True, False):
        set_scanned(is_scanned)
        probe = cache(probe_video_length)
        random_starts = rng.permutation(len(images))[:starts].tolist()
        clips = [(start, rng.choice([RATE, RATE, 10, 5])) for start in random_starts]
        for start, fps in [(0, RATE), (1000, RATE), (0, 0.1), *clips]:
            sampling = ClipSamplingConfig(5, float(fps), images.shape[1])
            total, rate = probe(file, sampling)
            indices = sampling.sample_indices(total, rate, start_at(start))
            if by_time:
                middles = [times[0] + (index + Fraction(1, 2)) / rate for index in indices]
                indices = [bisect_right(times, middle) - 1 for middle in middles]
            else:
                assert total == len(images), (is_scanned, fps)
            clip = sample_video(file, sampling, start_at(start))
            assert numbers(clip) == numbers(images[indices]), (is_scanned, start, fps)
            assert np.abs(clip.astype(int) - images[indices]).max() <= 3, (is_scanned, start, fps)


def test_disorder_inside_a_large_file_is_read_in_order(tmp_path, set_scanned):
    set_scanned(False)
    kind = remuxed(NO_B_FRAMES, "matroska", retime(lambda n: n ^ (n >= 40)))
    file = write_kind(tmp_path / "video", kind)
    sampling = ClipSamplingConfig(8, RATE, 64)
    for seed in range(4):
        expected = sampling.sample_indices(100, Fraction(RATE), np.random.default_rng(seed))
        assert numbers(sample_video(file, sampling, np.random.default_rng(seed))) == expected


def test_long_recording_with_one_glitch_is_still_sampled_by_time(tmp_path, set_scanned):
    """Frames 50 and 51 have swapped timestamps, and frame 55 is shown for two minutes."""
    set_scanned(False)
    edit = retime(lambda n: (n ^ (n in (50, 51))) + 120 * RATE * (n > 55))
    file = write_kind(tmp_path / "video", remuxed(NO_B_FRAMES, "matroska", edit))
    clip = sample_video(file, ClipSamplingConfig(4, 5, 64), start_at(48))
    assert numbers(clip) == [48, 53, 55, 55]


@pytest.mark.parametrize(
    ("rate", "expected"),
    [
        ("24000/1001", [0, 8, 16, 24]),
        ("30000/1001", [0, 10, 20, 30]),
        ("60000/1001", [0, 20, 40, 60]),
        ("29.94", [0, 10, 20, 30]),
        ("29.93", [0, 9, 19, 29]),
        ("25", [0, 8, 16, 25]),
    ],
)
def test_only_nearly_integer_strides_are_rounded(rate, expected):
    assert ClipSamplingConfig(4, 3).sample_indices(100, Fraction(rate), None) == expected


def test_rounded_stride_keeps_the_segment_count_of_stored_runs():
    assert ClipSamplingConfig(16, 3).count_segments(480, Fraction(30000, 1001)) == 5


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("avi xvid, packed", True),
        ("mp4 xvid, packed", True),
        ("avi h264, open GOP", True),
        ("avi h264, late video", True),
        ("avi h264, wrong rate", True),
        ("mp4 h264, timed in decode order", True),
        ("mkv h264, start cut", True),
        ("mkv h264, paired timestamps", True),
        ("avi mpeg4, B-frames", False),
        ("avi h264", False),
        ("mp4 h264, edit list", False),
        ("mp4 h264, variable rate", False),
        ("raw h264", False),
        ("gif", False),
    ],
)
@pytest.mark.parametrize("is_scanned", [True, False])
def test_videos_that_older_versions_misread_are_recognized(
    tmp_path, set_scanned, name, expected, is_scanned
):
    set_scanned(is_scanned)
    assert was_misread_before_0_9(write_kind(tmp_path / "video", VIDEOS[name])) == expected
