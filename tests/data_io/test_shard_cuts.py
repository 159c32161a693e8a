"""Shards store only the packets of a time range, and give the same clips as the source."""

import errno
import io
import json
import struct
import tarfile
import zlib
from dataclasses import replace
from fractions import Fraction
from pathlib import Path
from unittest.mock import patch

import av
import numpy as np
import pytest
from PIL import Image

from demo_t2v.core.errors import ClipError, NewerFormatError, VideoError
from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.range_cuts import RangeCuts
from demo_t2v.data.clips.shards import ShardedClips, iter_shard_files, write_shards
from demo_t2v.data.video import cutting, sample_video
from demo_t2v.data.video.decoding import VideoReader
from demo_t2v.data.video.hdr import HLG, PQ
from helpers.numbered_videos import damage, numbers, picture, write_numbered
from helpers.remuxed_videos import cut_start, remux, write_joined, write_packed
from helpers.video_kinds import IS_PYAV_16, KINDS, Kind, write_kind

RANGES = [(0, 0.5), (0.3, 1), (1.4, 1.9), (1.6, 2.1), (1.64, 2.4), (2.5, 3.3), (3.5, 99), (50, 60)]
"""Ranges of a 4 s video: at its start, around the keyframe at 1.6 s, at its end and past it."""
SAMPLINGS = [(3, 8), (12, 60), (10, 1)]
"""Frame counts and rates: within the range, above the video's rate, and longer than the video."""
UNCUT_KINDS = ("raw h264", "raw hevc", "apng", "y4m", "rm rv20")
QUICK_KINDS = ("mp4 h264, open GOP", "mp4 h264, edit list", "mkv h264, variable rate", "avi h264")


def pack(file, ranges, columns="start,end"):
    """Write the shards for ranges of a video, each with its row number as the caption."""
    rows = [f"{file.name},{start},{end},row {n}" for n, (start, end) in enumerate(ranges)]
    table = file.with_name("table.csv")
    table.write_text("\n".join([f"file,{columns},caption", *rows]), encoding="utf-8")
    clips = VideoClips(table, file.parent, path_column="file", caption_column="caption")
    assert write_shards(clips, file.with_name("shards")) == len(ranges)
    return clips


def read_samples(folder):
    """Return the video and the JSON of each sample, by row."""
    files = [content for _, content in iter_shard_files(folder / "shards/00000.tar", videos=True)]
    samples = zip(files[::2], map(json.loads, files[1::2]), strict=True)
    return sorted(samples, key=lambda sample: int(sample[1]["caption"].split()[1]))


def write_sample(folder, video, fields):
    with tarfile.open(folder / "other.tar", "w") as tar:
        for name, content in (("0.mp4", video), ("0.json", json.dumps(fields).encode())):
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return ShardedClips(folder / "other.tar", frames=4, fps=30, resolution=64, max_bad_share=1)


def assert_same_clips(file, ranges=RANGES, columns="start,end"):
    """Compare the clips and errors of the shards with the source's. Return which rows are cut."""

    def keep_range(cuts, row, *_):  # earlier releases packed impossible ranges too
        return cuts._clips.get_time_range(row)

    with patch.object(RangeCuts, "resolve_range", keep_range):
        clips = pack(file, ranges, columns)
    stream = ShardedClips(file.with_name("shards"), resolution=32, max_bad_share=1)
    for epoch, (frames, fps) in enumerate(SAMPLINGS):
        stream.sampling = replace(stream.sampling, frames=frames, fps=fps)
        stream.bad.reasons.clear()
        expected, errors = {}, []
        for row in range(len(ranges)):
            sampling = replace(stream.sampling, time_range=clips.get_time_range(row))
            rng = np.random.default_rng([0, epoch, zlib.crc32(file.name.encode())])
            try:
                expected[f"row {row}"] = zlib.crc32(sample_video(file, sampling, rng).tobytes())
            except VideoError as error:
                errors.append(str(error))
        assert {clip.caption: zlib.crc32(clip.frames.tobytes()) for clip in stream} == expected
        assert sorted(stream.bad.reasons.values()) == sorted(errors)
    samples = read_samples(file.parent)
    is_cut = [video != file.read_bytes() for video, _ in samples]
    assert is_cut == ["cut_origin" in fields for _, fields in samples]
    return is_cut


def write_tagged(file, container, codec="libx264", pixels="yuv420p", **tags):
    """Write 4 s of colored noise with the given attributes of the codec context."""
    rng = np.random.default_rng(0)
    with av.open(str(file), "w", format=container) as output:
        stream = output.add_stream(codec, rate=10, options={"g": "8"})
        stream.height, stream.width, stream.pix_fmt = 32, 48, pixels
        for name, value in tags.items():
            setattr(stream.codec_context, name, value)
        for _ in range(40):
            noise = rng.integers(256, size=(4, 6, 4), dtype=np.uint8).repeat(8, 0).repeat(8, 1)
            output.mux(stream.encode(av.VideoFrame.from_ndarray(noise, format="rgba")))
        output.mux(stream.encode())
    return file


@pytest.mark.parametrize(
    "name",
    [name if name in QUICK_KINDS else pytest.param(name, marks=pytest.mark.slow) for name in KINDS],
)
def test_every_kind_of_video_gives_the_clips_of_its_source(name, tmp_path):
    is_cut = assert_same_clips(write_kind(tmp_path / "film.mp4", KINDS[name]))
    if name in UNCUT_KINDS:
        assert not any(is_cut)
    elif not (IS_PYAV_16 and name.startswith("avi")):  # PyAV 16 stores these whole
        assert all(is_cut[:6])  # with a single keyframe, a range at the end needs all packets


def test_packed_b_frames_are_cut(tmp_path):
    assert all(assert_same_clips(write_packed(tmp_path / "film.avi")))


def test_video_that_starts_inside_an_open_gop_is_cut(tmp_path):
    kind = Kind("mp4", encoder={"x264-params": "open-gop=1:bframes=8:b-adapt=0:keyint=20"})
    assert all(
        assert_same_clips(remux(write_kind(tmp_path / "a.mkv", kind), "matroska", cut_start))
    )


def test_video_with_overlapping_timestamps_is_stored_whole(tmp_path):
    assert not any(assert_same_clips(write_joined(tmp_path / "film.mp4")))


@pytest.mark.parametrize("container", ["mp4", "matroska", "mpegts", "avi"])
def test_ntsc_rate_selects_the_same_frames(container, tmp_path):
    rate = Fraction(30000, 1001)
    file = write_numbered(tmp_path / "film.mp4", 120, rate, format=container, g="25")
    assert all(assert_same_clips(file)) or (IS_PYAV_16 and container == "avi")


@pytest.mark.parametrize(
    ("columns", "ranges"),
    [("start,end", RANGES), ("start_frame,end_frame", [(0, 13), (20, 33), (41, 55), (70, 100)])],
)
def test_video_with_a_pause_keeps_the_frame_rate_of_its_source(
    columns, ranges, tmp_path, monkeypatch
):
    times = tuple(20 * n + 2000 * (n >= 50) for n in range(100))
    monkeypatch.setattr("helpers.video_kinds.VARIABLE", times)
    file = write_kind(tmp_path / "film.mp4", Kind("mp4", times=times, encoder={"g": "10"}))
    assert all(assert_same_clips(file, ranges, columns))


@pytest.mark.parametrize("matrix", [(0, 1, -1, 0), (-1, 0, 0, -1), (-1, 0, 0, 1), (0, 1, 1, 0)])
def test_cut_keeps_rotation_and_mirroring(matrix, tmp_path):
    file = write_tagged(tmp_path / "film.mp4", "mp4")
    content, (a, b, c, d) = bytearray(file.read_bytes()), matrix
    values = a << 16, b << 16, 0, c << 16, d << 16, 0, 0, 0, 1 << 30
    struct.pack_into(">9i", content, content.index(b"tkhd") + 44, *values)
    file.write_bytes(content)
    assert all(assert_same_clips(file))


HDR = {"pixels": "yuv420p10le", "colorspace": 9, "color_primaries": 9}
TAGS = {
    "anamorphic": {"container": "mp4", "sample_aspect_ratio": Fraction(4, 3)},
    "full-range BT.709": {"container": "mp4", "colorspace": 1, "color_range": 2},
    "PQ": {"container": "mp4", "color_trc": PQ, **HDR},
    "HLG in Matroska": {"container": "matroska", "color_trc": HLG, **HDR},
    "PQ only in the container": {"container": "webm", "codec": "libvpx-vp9", "color_trc": PQ},
    "transparent VP9": {"container": "webm", "codec": "libvpx-vp9", "pixels": "yuva420p"},
}


@pytest.mark.parametrize("name", TAGS)
def test_cut_keeps_colors_and_pixel_aspect_ratio(name, tmp_path):
    assert all(assert_same_clips(write_tagged(tmp_path / "film.mp4", **TAGS[name])))


def test_cut_keeps_a_pixel_aspect_ratio_that_overrides_the_codec(tmp_path):
    file = write_tagged(tmp_path / "film.mp4", **TAGS["anamorphic"])
    content = bytearray(file.read_bytes())
    struct.pack_into(">2I", content, content.index(b"pasp") + 4, 2, 1)
    file.write_bytes(content)
    assert all(assert_same_clips(file))


@pytest.mark.skipif(IS_PYAV_16, reason="PyAV 16 cannot write a rotation")
def test_video_is_stored_whole_if_a_cut_would_lose_a_tag(tmp_path, monkeypatch):
    mux = cutting._mux
    file = write_numbered(tmp_path / "film.mp4", 120, rotation=90, g="30")
    plain = VideoReader(
        io.BytesIO(write_numbered(tmp_path / "plain.mp4", 120, g="30").read_bytes())
    )
    monkeypatch.setattr(cutting, "_mux", lambda name, _, *others: mux(name, plain, *others))
    assert not any(assert_same_clips(file))


def test_false_keyframes_do_not_start_a_cut(tmp_path):
    def mark_keyframe(packets):
        packets[60].is_keyframe = True
        return packets

    file = write_kind(tmp_path / "film.mkv", Kind("matroska", "mpeg4"))
    assert_same_clips(remux(file, "matroska", mark_keyframe))


def test_corrupt_frames_affect_only_their_ranges(tmp_path):
    file = damage(write_numbered(tmp_path / "film.mp4", 120, g="30"), 45, 50)
    assert assert_same_clips(file)[-2]


def test_cut_has_only_the_video_packets_from_the_keyframe_to_the_end_of_the_range(tmp_path):
    kind = Kind("mp4", audio=("aac", 4000), encoder={"bf": "0"})
    file = write_kind(tmp_path / "film.mp4", kind)
    pack(file, [(2, 2.4)])
    ((video, fields),) = read_samples(tmp_path)
    assert json.loads(fields["caption_time_range"]) == [0.4, 0.8, False, True]
    with av.open(io.BytesIO(video)) as cut, av.open(str(file)) as source:
        assert len(cut.streams) == 1
        copied, packets = (
            [bytes(p) for p in each.demux(video=0) if p.size] for each in (cut, source)
        )
    assert copied == packets[40:60]


def test_shifted_range_is_not_mistaken_for_a_clip_that_is_already_cut(tmp_path):
    """The cut is only 0.2 s longer than its range, and the video has no other range."""
    assert all(assert_same_clips(write_kind(tmp_path / "film.mp4", Kind("mp4")), [(1.8, 3)]))


@pytest.mark.parametrize("times", [(600, 604), (2, 6), (0, 4), ("", "")])
def test_clip_that_is_already_cut_is_stored_and_used_whole(times, tmp_path):
    file = write_kind(tmp_path / "film.mp4", KINDS["mp4 h264, edit list ends early"])
    assert not any(assert_same_clips(file, [times]))


@pytest.mark.parametrize("name", ["broken.mp4", "photo.png", "animation.webp"])
def test_files_that_cannot_be_cut_are_stored_whole(name, tmp_path):
    file = tmp_path / name
    first, *others = (Image.fromarray(picture(number)) for number in range(40))
    if name == "broken.mp4":
        file.write_bytes(b"not a video")
    elif name == "photo.png":
        first.save(file)
    else:
        first.save(file, save_all=True, append_images=others, duration=100)
    pack(file, RANGES[:2])
    assert [video for video, _ in read_samples(tmp_path)] == [file.read_bytes()] * 2


def test_folder_of_frames_with_a_range_is_refused(tmp_path):
    (tmp_path / "film").mkdir()
    for number in range(4):
        Image.fromarray(picture(number)).save(tmp_path / f"film/{number}.png")
    with pytest.raises(ClipError, match="Folders of frames"):
        pack(tmp_path / "film", RANGES[:2])


def test_video_is_opened_once_for_all_of_its_shuffled_ranges(tmp_path, monkeypatch):
    opened, open_reader = [], cutting.open_reader
    monkeypatch.setattr(
        cutting, "open_reader", lambda file: opened.append(file) or open_reader(file)
    )
    files = [write_kind(tmp_path / name, Kind("mp4")) for name in ("a.mp4", "b.mp4")]
    rows = [f"{file.name},{start},{end},row 0" for file in files for start, end in RANGES[:-1]]
    (tmp_path / "table.csv").write_text("\n".join(["file,start,end,caption", *rows]))
    for name in ("shards", "again"):
        write_shards(VideoClips(tmp_path / "table.csv", tmp_path), tmp_path / name)
    assert sorted(opened) == sorted(files * 2)
    keys = [fields["key"] for _, fields in read_samples(tmp_path)]
    assert keys not in (sorted(keys), sorted(keys, reverse=True))
    (shard,) = (tmp_path / "shards").iterdir()
    assert shard.read_bytes() == (tmp_path / "again" / shard.name).read_bytes()


def test_each_range_counts_toward_the_limit_of_unusable_rows(tmp_path):
    file = write_kind(tmp_path / "film.mp4", Kind("mp4"))
    with pytest.raises(ClipError, match="1 of 9 time ranges"):
        pack(file, [*RANGES[:-1], ("soon", 1), ("later", 2)])


def test_infinite_start_does_not_stop_the_other_ranges(tmp_path):
    file = write_kind(tmp_path / "film.mp4", Kind("mp4"))
    assert all(assert_same_clips(file, [(1, 2), ("1e999", "1e999")]))


def test_full_disk_is_not_blamed_on_the_video(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    file = write_kind(tmp_path / "film.mp4", Kind("mp4"))
    monkeypatch.setattr(Path, "write_bytes", fail)
    with pytest.raises(OSError, match="No space left"):
        pack(file, RANGES)
    assert {path.name for path in tmp_path.iterdir()} == {"film.mp4", "table.csv"}


def test_whole_video_with_a_range_still_loads(tmp_path):
    """Version 0.29 stored every range in this way."""
    video = write_numbered(tmp_path / "film.mp4", 120).read_bytes()
    fields = {"key": "film", "caption": "a", "caption_time_range": "[60.0, 64.0, true, true]"}
    (clip,) = write_sample(tmp_path, video, fields)
    assert numbers(clip.frames) == [60, 61, 62, 63]


def test_newer_cut_is_refused(tmp_path):
    stream = write_sample(tmp_path, b"video", {"caption": "a", "cut_origin": '{"version": 2}'})
    with pytest.raises(NewerFormatError, match="Upgrade demo-t2v"):
        list(stream)


@pytest.mark.parametrize("origin", ["text", "[]", '{"version": 1}'])
def test_invalid_origin_makes_a_sample_unusable(origin, tmp_path):
    stream = write_sample(tmp_path, b"video", {"caption": "a", "cut_origin": origin})
    assert not list(stream)
    assert "invalid `cut_origin`" in stream.bad.reasons["0"]
