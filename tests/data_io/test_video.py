"""Reading and writing video files."""

from collections.abc import Callable
from fractions import Fraction
from io import BytesIO
from itertools import pairwise
from pathlib import Path
from typing import Any

import av
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray
from PIL import Image

from demo_t2v.core.errors import VideoError
from demo_t2v.data.clips.whole_clips import LazyFrames, read_frames
from demo_t2v.data.video import (
    ClipSamplingConfig,
    Format,
    encode_gif,
    read_video,
    sample_clip,
    sample_video,
    write_video,
    writing,
)
from helpers.numbered_videos import damage, numbers, write_numbered
from helpers.systems import needs_posix
from helpers.variations import slow_except
from helpers.video_kinds import write_song


def sample(source: Any, frames: int, fps: float, side: int = 64, seed: int = 0) -> Any:
    """Sample a clip with a random start."""
    return sample_video(source, ClipSamplingConfig(frames, fps, side), np.random.default_rng(seed))


@pytest.mark.parametrize("kind", ["mp4", "gif", "png"])
def test_lazy_and_eager_reading_return_the_same_frames(tmp_path: Path, kind: str) -> None:
    textures = np.random.default_rng(0).integers(0, 255, (5, 16, 32, 3), dtype=np.uint8)
    write_video(textures, tmp_path / "a", 8, kind)
    stored, frames = LazyFrames(tmp_path / "a"), read_frames(tmp_path / "a")
    assert stored.shape == frames.shape
    for _ in range(2):
        assert (np.stack([*stored]) == frames).all()


@needs_posix("colons in file names")
@pytest.mark.parametrize("name", ["12:30/x", "file:x", "http:x", "concat:x|y", "a:", "%d", "-"])
def test_relative_paths_are_not_mistaken_for_ffmpeg_protocols(
    frames: NDArray[np.uint8], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.chdir(tmp_path)
    file = Path(name)
    file.parent.mkdir(exist_ok=True)
    write_video(frames, file, 8, "mp4")
    assert [p for p in tmp_path.rglob("*") if p.is_file()] == [tmp_path / file]
    assert len(read_video(file)[0]) == len(frames)
    assert sample(file, 4, 8, 32).shape == (4, 32, 32, 3)
    with pytest.raises(FileNotFoundError):
        read_video(Path(f"gone:{name}"))


@pytest.fixture(scope="module")
def frames() -> NDArray[np.uint8]:
    """Twelve 48x32 frames of a green square moving right over a red background."""
    clip = np.zeros((12, 32, 48, 3), dtype=np.uint8)
    clip[:] = (200, 40, 90)
    for index in range(12):
        clip[index, 8:24, 2 + 2 * index : 18 + 2 * index] = (20, 220, 40)
    return clip


@pytest.mark.parametrize(
    ("kind", "codec", "pixels"),
    [("mp4", "h264", "yuv420p"), ("webm", "vp9", "yuv420p"), ("gif", "gif", "bgra")],
)
def test_formats(
    tmp_path: Path, frames: NDArray[np.uint8], kind: Format, codec: str, pixels: str
) -> None:
    file = tmp_path / "clip.partial"  # the format never depends on the name
    write_video(frames, file, fps=10, format=kind)
    with av.open(str(file)) as container:
        context = container.streams.video[0].codec_context
        assert (context.name, context.pix_fmt) == (codec, pixels)
    read, fps = read_video(file)
    assert fps == 10
    # Colors bleed only at the edges of the square.
    assert np.quantile(np.abs(read - frames.astype(float)), 0.8) < 12


@pytest.mark.parametrize("count", [4, 16, 17])
@pytest.mark.parametrize("fps", [8, 30])
def test_gif_frame_rate_survives_a_round_trip(tmp_path: Path, fps: int, count: int) -> None:
    """GIF delays are multiples of 0.01 s, so 8 fps alternates between 0.12 and 0.13 s."""
    textures = np.random.default_rng(0).integers(0, 255, (count, 16, 16, 3), dtype=np.uint8)
    write_video(textures, tmp_path / "a.gif", fps, "gif")
    assert read_video(tmp_path / "a.gif")[1] == fps
    assert sample_clip(tmp_path / "a.gif", ClipSamplingConfig(count, 100.0, 16), None)[1] == fps


COLORS = np.array(
    [
        (0, 255, 0),
        (255, 0, 0),
        (0, 0, 255),
        (255, 255, 255),
        (128, 128, 128),
        (0, 0, 0),
        (224, 172, 105),  # skin
    ]
)


@pytest.mark.parametrize("kind", ["mp4", "webm"])
def test_colors_match_the_tagged_color_space(tmp_path: Path, kind: Format) -> None:
    """Applies the 8-bit limited-range BT.709 equations to the decoded planes."""
    file = tmp_path / "a"
    # one color per frame
    plain = np.broadcast_to(COLORS[:, None, None], (len(COLORS), 32, 48, 3))
    write_video(plain.astype(np.uint8), file, fps=8, format=kind)
    with av.open(str(file)) as container:
        stream = container.streams.video[0]
        stated = (stream.colorspace, stream.color_primaries, stream.color_trc, stream.color_range)
        pictures = [frame.to_ndarray() for frame in container.decode(stream)]
    assert stated == (1, 1, 1, 1)  # BT.709 three times, limited range
    # Each frame has 32 rows of luma and 8 rows of 48 values per chroma plane.
    luma, blue, red = np.transpose([[p.mean() for p in np.split(q, [32, 40])] for q in pictures])
    y, pb, pr = (luma - 16) / 219, (blue - 128) / 224, (red - 128) / 224
    r, b = y + 1.5748 * pr, y + 1.8556 * pb
    g = (y - 0.2126 * r - 0.0722 * b) / 0.7152
    np.testing.assert_allclose(255 * np.stack([r, g, b], axis=1), COLORS, atol=3)
    # Some players only read the container's tags.
    tags = {"mp4": b"colrnclx" + bytes([0, 1, 0, 1, 0, 1]), "webm": b"\x55\xb1\x81\x01"}
    assert tags[kind] in file.read_bytes()
    for read in (read_video(file)[0], sample(file, len(COLORS), 8.0, 16)):
        np.testing.assert_allclose(read.mean((1, 2)), COLORS, atol=2)


def test_mp4_can_be_played_while_it_loads(tmp_path: Path, frames: NDArray[np.uint8]) -> None:
    write_video(frames, tmp_path / "a.mp4", fps=8, format="mp4")
    content = (tmp_path / "a.mp4").read_bytes()
    assert content.index(b"moov") < content.index(b"mdat")


@pytest.mark.parametrize(("kind", "times"), [("mp4", 60), ("webm", 3), ("gif", 3)])
def test_encoding_is_deterministic(tmp_path: Path, kind: Format, times: int) -> None:
    """x264 output occasionally varies when its macroblock tree is enabled."""
    noise = np.random.default_rng(0).integers(0, 256, (4, 32, 32, 3), dtype=np.uint8)
    found = set()
    for _ in range(times):
        write_video(noise, tmp_path / "video", 8, kind)
        found.add((tmp_path / "video").read_bytes())
        (tmp_path / "video").unlink()
    assert len(found) == 1


@pytest.mark.parametrize("kind", ["mp4", "webm", "gif"])
@pytest.mark.parametrize("count", [1, 9])
def test_identical_frames_are_not_dropped(
    tmp_path: Path, frames: NDArray[np.uint8], kind: Format, count: int
) -> None:
    write_video(np.repeat(frames[:1], count, axis=0), tmp_path / "a", fps=8, format=kind)
    assert len(read_video(tmp_path / "a")[0]) == count


def test_gif_bytes_match_the_written_file(tmp_path: Path, frames: NDArray[np.uint8]) -> None:
    write_video(frames, tmp_path / "a.gif", fps=8, format="gif")
    assert encode_gif(frames, 8) == (tmp_path / "a.gif").read_bytes()
    with av.open(BytesIO(encode_gif(frames, 7.5))) as container:
        assert abs(float(container.streams.video[0].average_rate) - 7.5) < 0.2
    assert encode_gif(frames[:1], 90).startswith(b"GIF89a")


def test_gif_plays_at_the_right_speed(tmp_path: Path, frames: NDArray[np.uint8]) -> None:
    """GIF delays cannot represent 1/8 s exactly, but the rounding error must not accumulate."""
    write_video(frames, tmp_path / "a.gif", fps=8, format="gif")
    with av.open(str(tmp_path / "a.gif")) as container:
        times = [Fraction(f.pts or 0) * (f.time_base or 0) for f in container.decode(video=0)]
    assert times[8] == 1
    assert max(abs(t - Fraction(i, 8)) for i, t in enumerate(times)) <= Fraction(1, 100)


def test_png_is_exact(tmp_path: Path, frames: NDArray[np.uint8]) -> None:
    write_video(frames, tmp_path / "clip", fps=8, format="png")
    files = sorted((tmp_path / "clip").iterdir())
    assert [f.name for f in files] == [f"{i:04d}.png" for i in range(12)]
    for file, frame in zip(files, frames, strict=True):
        with Image.open(file) as image:
            np.testing.assert_array_equal(np.asarray(image), frame)


ODD = np.zeros((2, 31, 33, 3), dtype=np.uint8)


def test_gif_supports_odd_sizes(tmp_path: Path) -> None:
    write_video(ODD, tmp_path / "a.gif", fps=8, format="gif")
    assert read_video(tmp_path / "a.gif")[0].shape == ODD.shape


@pytest.mark.parametrize(
    ("clip", "fps", "kind", "message"),
    [
        (ODD, 8, "mp4", "mp4.* even .*33x31"),
        (ODD, 8, "webm", "webm.* even .*33x31"),
        (ODD, 60, "gif", "at most 50 fps, but got 60"),
        (ODD, 8, "avi", "Use one of mp4, webm, gif, png"),
        (ODD.astype(np.int32), 8, "gif", "uint8"),
    ],
)
def test_unsupported_output_raises(
    tmp_path: Path, clip: NDArray[np.uint8], fps: int, kind: Format, message: str
) -> None:
    with pytest.raises(VideoError, match=message):
        write_video(clip, tmp_path / "a", fps, kind)
    assert not (tmp_path / "a").exists()


@pytest.mark.parametrize("kind", ["mp4", "webm", "gif"])
def test_a_missing_folder_and_a_full_device(frames: NDArray[np.uint8], kind: Format) -> None:
    with pytest.raises(FileNotFoundError):
        write_video(frames, Path("nowhere/a"), 8, kind)
    if not Path("/dev/full").exists():
        pytest.skip("requires /dev/full")
    with pytest.raises(OSError, match=r"No space left|disk full"):
        write_video(frames, Path("/dev/full"), 8, kind)


def test_frames_dropped_by_the_encoder_are_detected(
    tmp_path: Path, frames: NDArray[np.uint8], monkeypatch: pytest.MonkeyPatch
) -> None:
    encode = writing._encode
    monkeypatch.setattr(writing, "_encode", lambda frames, *more: encode(frames[:-1], *more))
    lost = f"Only {len(frames) - 1} of {len(frames)} frames were written"
    with pytest.raises(OSError, match=lost):
        write_video(frames, tmp_path / "a", 8, "mp4")


@pytest.mark.parametrize(
    ("read", "start"), [(read_video, r"[/\\]\w+: "), (lambda file: sample(file, 1, 3.0), "^")]
)
def test_non_video_files_raise(tmp_path: Path, read: Callable[[Path], object], start: str) -> None:
    """Audio files are rejected even if they have cover art as a stream or attachment."""
    text = tmp_path / "text"
    text.write_text("version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 9\n")
    with pytest.raises(VideoError, match=rf"{start}.*Git LFS.*git lfs pull"):
        read(text)
    text.write_text("this is no video\n" * 50)
    with pytest.raises(VideoError, match=rf"{start}FFmpeg cannot read this file .* \(Invalid"):
        read(text)
    with pytest.raises(FileNotFoundError):
        read(tmp_path / "missing")
    codecs = {"mp3": "libmp3lame", "mp4": "aac", "flac": "flac", "matroska": "aac"}
    for container, codec in codecs.items():
        song = write_song(tmp_path / container, container, codec)
        with pytest.raises(VideoError, match=rf"{start}.*no video stream"):
            read(song)


@pytest.mark.parametrize(
    ("total", "rate", "expected"),
    [
        (151, 30, list(range(0, 151, 10))),  # the shortest video that allows 3 fps
        (126, 25, [25 * i // 3 for i in range(16)]),
        (46, 30, list(range(0, 46, 3))),  # too short: frames are spread evenly
        (60, 30, [0, 3, 7, 11, 15, 19, 23, 27, 31, 35, 39, 43, 47, 51, 55, 59]),  # 59/15 apart
        (16, 30, list(range(16))),
        (16, 2, list(range(16))),  # below 3 fps: no frame is repeated
        (15, 30, [0, 0, *range(1, 14), 14]),  # too short for a clip: frames are repeated
        (5, 30, [0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2, 3, 3, 3, 4]),  # 4/15 apart, rounded down
        (1, 30, [0] * 16),
    ],
)
def test_sampled_indices(total: int, rate: int, expected: list[int]) -> None:
    sampling = ClipSamplingConfig(16, 3.0, repeat_frames=True)
    assert sampling.sample_indices(total, Fraction(rate), np.random.default_rng(0)) == expected


@given(
    st.integers(1, 40),
    st.floats(0.1, 60),
    st.integers(1, 5000),
    st.fractions(1, 120, max_denominator=1001),
    st.integers(0, 2**32),
)
def test_indices_increase_and_stay_in_range(
    frames: int, fps: float, total: int, rate: Fraction, seed: int
) -> None:
    rng = np.random.default_rng(seed)
    if total < frames:
        with pytest.raises(VideoError, match=f"has {total} frames?, but a clip needs {frames}"):
            ClipSamplingConfig(frames, fps).sample_indices(total, rate, rng)
        return
    chosen = ClipSamplingConfig(frames, fps).sample_indices(total, rate, rng)
    assert len(chosen) == frames
    assert chosen[0] >= 0
    assert chosen[-1] < total
    assert all(b > a for a, b in pairwise(chosen))


@pytest.mark.parametrize("container", ["mp4", "matroska", "avi"])
def test_low_frame_rate_video_yields_consecutive_frames(tmp_path: Path, container: str) -> None:
    file = write_numbered(tmp_path / "a", 4, rate=1, format=container)
    assert numbers(sample(file, 4, 3.0)) == [0, 1, 2, 3]
    with pytest.raises(VideoError, match=r"^The video has 4 frames, but a clip needs 5\.$"):
        sample(file, 5, 3.0)


class CountingFile(BytesIO):
    """An in-memory file that counts the bytes read from it."""

    count = 0

    def read(self, size: int | None = -1, /) -> bytes:
        data = super().read(size)
        self.count += len(data)
        return data


@pytest.mark.parametrize(
    "container", slow_except(["mp4", "matroska", "mpegts", "avi"], "mp4", "mpegts")
)
def test_sampling_reads_only_a_small_part_of_a_long_video(tmp_path: Path, container: str) -> None:
    file, rng = tmp_path / "a", np.random.default_rng(0)
    with av.open(str(file), "w", format=container) as out:
        stream = out.add_stream("mpeg4", rate=25, options={"b": "4M"})
        stream.height, stream.width, stream.pix_fmt = 128, 128, "yuv420p"
        stream.codec_context.thread_count = 1
        for number in range(500):
            noise = rng.integers(0, 255, (192, 128), dtype=np.uint8)
            frame = av.VideoFrame.from_ndarray(noise, "yuv420p")
            frame.pts, frame.time_base = number, Fraction(1, 25)
            out.mux(stream.encode(frame))
        out.mux(stream.encode())
    for seed in range(3):
        source = CountingFile(file.read_bytes())
        clips = [sample(each, 4, 10.0, seed=seed) for each in (source, file)]
        np.testing.assert_array_equal(*clips)
        assert source.count < file.stat().st_size / 4


def test_only_what_the_clip_needs_is_decoded(tmp_path: Path) -> None:
    """Corruption before the clip's keyframe is harmless, but corruption inside the clip raises."""
    keyframes = {"g": "30", "x264-params": "scenecut=0"}
    file = damage(write_numbered(tmp_path / "a.mp4", 180, **keyframes), 30, 59)
    whole = damaged = 0
    for seed in range(40):
        rng = np.random.default_rng(seed)
        first, *_, last = ClipSamplingConfig(8, 15.0).sample_indices(180, Fraction(30), rng)
        if last < 28 or first >= 60:
            assert numbers(sample(file, 8, 15.0, seed=seed)) == list(range(first, first + 15, 2))
            whole += 1
        elif last >= 32 and first < 58:
            with pytest.raises(VideoError, match=r"corrupt|FFmpeg cannot read"):
                sample(file, 8, 15.0, seed=seed)
            damaged += 1
    assert whole > 10
    assert damaged > 3


def test_frames_after_a_corrupt_frame_are_rejected(tmp_path: Path) -> None:
    """FFmpeg conceals the error and flags only one frame, although later frames depend on it."""
    rng = np.random.default_rng(0)
    texture = rng.integers(0, 255, (64, 64, 3), dtype=np.uint8)
    file = tmp_path / "a.mp4"
    write_video(np.stack([np.roll(texture, n, axis=1) for n in range(90)]), file, 30, "mp4")
    damage(file, 10, 10, intact=0.7)
    assert (
        ClipSamplingConfig(4, 30.0).sample_indices(90, Fraction(30), np.random.default_rng(0))[0]
        == 74
    )
    with pytest.raises(VideoError, match=r"corrupt|FFmpeg cannot read"):
        sample(file, 4, 30.0)


@pytest.mark.parametrize("size", [(64, 128), (128, 64), (64, 64), (70, 64), (256, 320)])
def test_frames_are_center_cropped(tmp_path: Path, size: tuple[int, int]) -> None:
    file = write_numbered(tmp_path / "a.mp4", 20, size=size)
    for side in (32, 64, 100):
        clip = sample(file, 4, 15.0, side)
        assert clip.shape == (4, side, side, 3)
        start = numbers(clip)[0]
        assert numbers(clip) == [start, start + 2, start + 4, start + 6]
        red = clip[..., 0].astype(int) - clip[..., 1]
        assert (red[:, 4:-4, 4:-4] < 60).all()  # the border was cropped away


def test_downscaling_preserves_colors(tmp_path: Path) -> None:
    gray = np.full((6, 72, 128, 3), 255, dtype=np.uint8)
    gray[:, ::2] = 0  # thin lines that average to gray, four per output pixel
    write_video(gray, tmp_path / "a.mp4", 10, "mp4")
    clip = sample(tmp_path / "a.mp4", 3, 10.0, 18)
    assert np.abs(clip[:, 3:-3, 3:-3].astype(float) - 127).max() < 12


@pytest.mark.parametrize(
    ("curve", "stored"),
    [
        (18, [(190, 190, 190), (118, 118, 118), (180, 67, 32)]),  # HLG, as recorded by phones
        (16, [(147, 147, 147), (108, 108, 108), (134, 82, 55)]),  # PQ
    ],
)
def test_hdr_is_converted_to_sdr(tmp_path: Path, curve: int, stored: list[Any]) -> None:
    """The stored values are white, gray and red, converted to HDR by FFmpeg."""
    with av.open(str(tmp_path / "a.mov"), "w") as out:
        stream = out.add_stream("libx264", rate=8, options={"crf": "1"})
        stream.width, stream.height, stream.pix_fmt = 96, 32, "yuv420p10le"
        stream.color_trc, stream.color_primaries, stream.colorspace = curve, 9, 9
        pixels = np.repeat(np.array([stored], np.uint8), 32, axis=1).repeat(32, axis=0)
        frame = av.VideoFrame.from_ndarray(pixels).reformat(format=stream.pix_fmt, dst_colorspace=9)
        for packet in (*stream.encode(frame), *stream.encode()):
            out.mux(packet)
    expected = np.array([(255, 255, 255), (128, 128, 128), (255, 0, 0)])
    whole = read_video(tmp_path / "a.mov")[0][0]
    clip = sample_video(tmp_path / "a.mov", ClipSamplingConfig(1, size=(32, 96)), None)[0]
    for picture in (whole, clip):
        assert np.abs(picture[16, 16::32].astype(int) - expected).max() < 16


@pytest.mark.parametrize(("rotation", "turns"), [(90, 1), (-90, -1), (180, 2)])
def test_rotation_metadata_is_applied(tmp_path: Path, rotation: int, turns: int) -> None:
    straight = sample(write_numbered(tmp_path / "a.mp4", 20), 4, 30.0)
    turned = sample(write_numbered(tmp_path / "b.mp4", 20, rotation=rotation), 4, 30.0)
    np.testing.assert_array_equal(turned, np.rot90(straight, turns, axes=(1, 2)))


def test_pixels_that_are_not_square(tmp_path: Path) -> None:
    """A 64x64 frame with a 2:1 pixel aspect ratio is displayed at 128x64."""
    file = write_numbered(tmp_path / "a.mp4", 20, pixel=Fraction(2))
    clip = sample(file, 4, 30.0)
    # Only the middle half is visible: four of the eight stripes, for bits 2 to 5.
    bits = clip[:, 32, [8, 24, 40, 56]].mean(-1) > 128
    seen = (bits @ (4 << np.arange(4))).tolist()
    start = ClipSamplingConfig(4, 30.0).sample_indices(20, Fraction(30), np.random.default_rng(0))[
        0
    ]
    assert seen == [(start + index) & 0b111100 for index in range(4)]


def test_truncated_video_has_fewer_frames(tmp_path: Path) -> None:
    noise = np.random.default_rng(0).integers(0, 255, (40, 64, 64, 3), dtype=np.uint8)
    write_video(noise, tmp_path / "a.mp4", 10, "mp4")
    (tmp_path / "a.mp4").write_bytes((tmp_path / "a.mp4").read_bytes()[:-60_000])
    with pytest.raises(VideoError, match=r"^The video has 2\d frames, but a clip needs 40\.$"):
        sample(tmp_path / "a.mp4", 40, 10.0)


@pytest.mark.parametrize("container", ["mp4", "matroska"])
def test_cover_art_is_ignored(tmp_path: Path, container: str) -> None:
    video = write_numbered(tmp_path / "a.mp4", 20, bf="0")
    both = write_song(tmp_path / "both", container, "aac", video)
    assert numbers(sample(both, 20, 30.0)) == list(range(20))
    assert numbers(read_video(both)[0]) == list(range(20))


@pytest.mark.parametrize(("frames", "fps", "side"), [(0, 3.0, 64), (4, 0.0, 64), (4, 3.0, 0)])
def test_invalid_sampling_raises(frames: int, fps: float, side: int) -> None:
    with pytest.raises(VideoError, match="positive"):
        ClipSamplingConfig(frames, fps, side)


@pytest.mark.parametrize("extension", ["mp4", "webm"])
def test_colors_survive_rounds_of_reading_and_writing(tmp_path, extension):
    def find_column(frames):
        redness = frames[0, ..., 0].astype(float) - frames[0, ..., 2]
        return np.average(np.arange(64), weights=(redness - redness[0, 0]).sum(0))

    original = np.full((2, 64, 64, 3), (100, 110, 121), np.uint8)
    original[:, 24:40, 24:40] = (200, 100, 83)
    file = tmp_path / f"video.{extension}"
    sampling = ClipSamplingConfig(frames=2, fps=8, resolution=64)
    for read in (lambda: read_video(file)[0], lambda: sample_video(file, sampling, None)):
        frames = original
        for _ in range(4):
            write_video(frames, file)
            frames = read()
        assert find_column(frames) == pytest.approx(find_column(original), abs=0.5)
        assert frames.mean() == pytest.approx(original.mean(), abs=1.5)
