"""Videos with a few overlapping timestamps keep their speed and are read by seeking."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from demo_t2v.data.video import ClipSamplingConfig, decoding, sample_video
from demo_t2v.data.video.reading import has_overlapping_timestamps
from demo_t2v.data.video.timestamps import Overlaps, find_few_overlaps
from helpers.numbered_videos import numbers
from helpers.remuxed_videos import join, remux, retime
from helpers.video_kinds import RATE, Kind, write_kind

B_FRAMES = Kind("mp4", encoder={"x264-params": "bframes=3:b-adapt=0:scenecut=0:keyint=20"})
NO_B_FRAMES = Kind("mp4", encoder={"bf": "0"})


def read_at(video, ticks):
    return [frame.to_ndarray().tobytes() for frame in video.iter_frames_at(ticks)]


@pytest.mark.parametrize("overlap", [1, 1.5, 15])
@pytest.mark.parametrize(
    ("kind", "container", "gap"),
    [
        (Kind("mp4", "mpeg4", encoder={"bf": "2"}), "mp4", 1),
        (B_FRAMES, "mp4", 1),
        pytest.param(B_FRAMES, "mpegts", 1, marks=pytest.mark.slow),
        (NO_B_FRAMES, "matroska", 0),
    ],
)
def test_seeking_gives_the_frames_of_a_full_decode(tmp_path, kind, container, gap, overlap):
    file = remux(write_kind(tmp_path / "video", kind), container, join(2, overlap, gap))
    with closing(decoding.VideoReader(file)) as video:
        assert video.timing is not decoding.Timing.COUNTED
        ticks = [*range(video.first, video.last, int(0.7 / RATE / video.time_base))]
        assert [read_at(video, [tick])[0] for tick in ticks] == read_at(video, ticks)


@pytest.mark.parametrize("is_scanned", [True, False])
def test_clip_across_a_joint_keeps_its_speed(tmp_path, set_scanned, is_scanned):
    """The joint hides frames 40 to 59."""
    set_scanned(is_scanned)
    file = write_kind(tmp_path / "video", B_FRAMES)
    assert not has_overlapping_timestamps(file)
    remux(file, "mp4", join(2, 20))
    assert has_overlapping_timestamps(file)
    with closing(decoding.VideoReader(file)) as video:
        assert (video.overlaps is not None) == is_scanned
    clip = sample_video(file, ClipSamplingConfig(5, RATE / 16, 64), None)
    assert numbers(clip) == [0, 16, 32, 68, 84]


def test_guessed_timestamps_of_a_program_stream_are_not_a_joint(tmp_path):
    kind = Kind("mpeg", "mpeg2video", encoder={"bf": "3", "g": "12"})
    file = write_kind(tmp_path / "video", kind)
    assert numbers(sample_video(file, ClipSamplingConfig(100, RATE, 64), None)) == [*range(100)]
    assert not has_overlapping_timestamps(file)


def test_swapped_pair_keeps_a_pause(tmp_path):
    edit = retime(lambda n: (n ^ (n in (20, 21))) + 100 * (n > 55))
    file = remux(write_kind(tmp_path / "video", NO_B_FRAMES), "matroska", edit)
    start = SimpleNamespace(integers=lambda _: 48)
    assert numbers(sample_video(file, ClipSamplingConfig(4, 5, 64), start)) == [48, 53, 55, 55]


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        pytest.param([*range(50), *range(49, 99)], Overlaps(0, 1), id="repeated"),
        pytest.param([*range(50), *range(47, 99)], Overlaps(2, 1), id="joined"),
        pytest.param([*range(50), *[49] * 40, *range(50, 99)], Overlaps(0, 1), id="hidden frames"),
        pytest.param([*range(50), *[49] * 40, *range(90, 99)], None, id="stalled clock"),
        pytest.param([*range(500), *range(3)], None, id="short file appended"),
        pytest.param([*range(30), *range(500)], None, id="long file appended"),
        pytest.param([*range(50), 9000, *range(51, 99)], None, id="outlier"),
        pytest.param([n - (n % 3 == 2) for n in range(99)], None, id="every third"),
        pytest.param([0], None, id="one frame"),
    ],
)
def test_only_a_few_short_overlaps_are_repaired(times, expected):
    assert find_few_overlaps(times) == expected
