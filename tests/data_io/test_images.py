"""Tests for reading still and animated images: orientation, transparency and bit depth."""

import io
import struct
import zlib
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import av
import numpy as np
import pytest
from PIL import Image, ImageCms

from demo_t2v.core.errors import VideoError
from demo_t2v.data.video import ClipSamplingConfig, read_video, sample_video
from demo_t2v.data.video.images import read_rgb_image
from demo_t2v.data.video.reading import probe_video

WIDE = Image.new("RGBA", (64, 32), "red")
WIDE.paste((0, 0, 255, 0), (32, 0, 64, 32))  # the right half is fully transparent blue
GRAY = np.repeat(np.array([[0, 65535]], np.uint16), 32, axis=1).repeat(32, axis=0)


def assert_halves(file: Path, left: Any, right: Any) -> None:
    pixels = np.asarray(read_rgb_image(file), dtype=int)
    assert pixels.shape == (32, 64, 3)
    assert np.abs(pixels[5, 5] - left).max() < 3
    assert np.abs(pixels[5, 60] - right).max() < 3


@pytest.mark.parametrize("name", ["a.png", "a.webp", "a.avif", "a.tif"])
def test_transparency_is_on_white(tmp_path: Path, name: str) -> None:
    WIDE.save(tmp_path / name)
    assert_halves(tmp_path / name, (255, 0, 0), 255)


@pytest.mark.parametrize("mode", ["LA", "L", "P", "RGB"])
def test_all_transparency_modes(tmp_path: Path, mode: str) -> None:
    """Covers grayscale with alpha and color-key transparency."""
    if mode == "LA":
        image, clear = WIDE.convert("LA"), {}
    else:
        solid = WIDE.convert("RGB")
        image = solid.quantize(4) if mode == "P" else solid.convert(mode)
        clear = {"transparency": image.getpixel((60, 5))}
    image.save(tmp_path / "a.png", **clear)
    red = 76 if "L" in mode else (255, 0, 0)
    assert_halves(tmp_path / "a.png", red, 255)


def test_other_bit_depths_and_color_modes(tmp_path: Path) -> None:
    Image.fromarray(GRAY).save(tmp_path / "16.png")
    (tmp_path / "16.pgm").write_bytes(b"P5 64 32 65535\n" + GRAY.astype(">u2").tobytes())
    Image.fromarray((GRAY > 0).astype(np.uint8) * 255).convert("1").save(tmp_path / "1.png")
    for name in ("16.png", "16.pgm", "1.png"):
        assert_halves(tmp_path / name, 0, 255)
    for white, kind in ((1, "f"), (255, "f"), (65535, "f"), (255, "i"), (65535, "i")):
        Image.fromarray((GRAY / 65535 * 0.5 * white).astype(f"{kind}4")).save(tmp_path / "32.tif")
        assert_halves(tmp_path / "32.tif", 0, 127)
    solid = WIDE.convert("RGB")
    solid.convert("CMYK").save(tmp_path / "a.jpg", quality=95)
    write_16_bit_png(tmp_path / "rgb.png", np.asarray(solid).astype(int) * 257)
    for name in ("a.jpg", "rgb.png"):
        assert_halves(tmp_path / name, (255, 0, 0), (0, 0, 255))


@pytest.mark.parametrize("name", ["a.jpg", "a.png", "a.webp"])
def test_color_profile_is_applied(tmp_path: Path, name: str) -> None:
    """The profile has the primaries of sRGB with red and blue swapped."""
    profile = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    for old, new in ((b"rXYZ", b"----"), (b"bXYZ", b"rXYZ"), (b"----", b"bXYZ")):
        profile = profile.replace(old, new)
    profile = profile.replace("sRGB".encode("utf-16-be"), "test".encode("utf-16-be"))
    image = WIDE if name != "a.jpg" else WIDE.convert("RGB")
    image.save(tmp_path / name, icc_profile=profile, quality=95)
    assert_halves(tmp_path / name, (0, 0, 255), (255, 0, 0) if name == "a.jpg" else 255)
    image.save(tmp_path / name, icc_profile=b"damaged", quality=95)
    assert_halves(tmp_path / name, (255, 0, 0), (0, 0, 255) if name == "a.jpg" else 255)


def write_16_bit_png(file: Path, pixels: np.ndarray) -> None:
    """Write a 16-bit RGB PNG, which Pillow cannot do."""
    height, width, _ = pixels.shape
    header = struct.pack(">IIBBBBB", width, height, 16, 2, 0, 0, 0)
    rows = b"".join(b"\0" + row.astype(">u2").tobytes() for row in pixels)
    chunks = {b"IHDR": header, b"IDAT": zlib.compress(rows), b"IEND": b""}
    content = b"\x89PNG\r\n\x1a\n"
    for name, data in chunks.items():
        content += struct.pack(">I", len(data)) + name + data
        content += struct.pack(">I", zlib.crc32(name + data))
    file.write_bytes(content)


@pytest.mark.parametrize("name", ["a.jpg", "a.png", "a.webp"])
def test_exif_orientation_is_applied(tmp_path: Path, name: str) -> None:
    exif = Image.Exif()
    exif[0x0112] = 6  # orientation
    WIDE.convert("RGB").rotate(90, expand=True).save(tmp_path / name, exif=exif, quality=95)
    assert_halves(tmp_path / name, (255, 0, 0), (0, 0, 255))


def test_heic_photo(tmp_path: Path) -> None:
    """HEIC is readable if pillow-heif is installed, even with the wrong extension."""
    (tmp_path / "a.jpg").write_bytes((Path(__file__).parents[1] / "data/photo.heic").read_bytes())
    if find_spec("pillow_heif"):
        assert_halves(tmp_path / "a.jpg", (255, 0, 0), (0, 0, 255))
    else:
        with pytest.raises(VideoError, match=r"HEIC .*a\.jpg .*pip install"):
            read_rgb_image(tmp_path / "a.jpg")


@pytest.mark.parametrize("content", [b"", b"no picture", "half"])
def test_corrupt_image_raises_a_clear_error(tmp_path: Path, content: Any) -> None:
    WIDE.resize((640, 320)).save(tmp_path / "whole.png")
    whole = (tmp_path / "whole.png").read_bytes()
    (tmp_path / "a.png").write_bytes(whole[: len(whole) // 2] if content == "half" else content)
    with pytest.raises(VideoError, match=r"^a\.png .*truncated"):
        read_rgb_image(tmp_path / "a.png")


def test_oversized_image_raises_a_clear_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    WIDE.save(tmp_path / "a.png")
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 1000)
    with pytest.raises(VideoError, match=r"^a\.png.* 2,000 pixels"):
        read_rgb_image(tmp_path / "a.png")


def moving_bar(clear: bool) -> list[Image.Image]:
    """Render six frames of a red bar moving 8 pixels per frame over blue or transparency."""
    frames = [Image.new("RGBA", (64, 64), (0, 0, 200, 0 if clear else 255)) for _ in range(6)]
    for number, frame in enumerate(frames):
        frame.paste("red", (8 * number, 16, 8 * number + 16, 48))
    return frames


def assert_moving_bar(file: Path, corner: Any) -> None:
    """Check the bar's position in the full video and in a three-frame clip."""
    whole, fps = read_video(file)
    clip = sample_video(file, ClipSamplingConfig(frames=3, fps=5, resolution=64), None)
    assert (whole.shape, round(fps, 3)) == ((6, 64, 64, 3), 10)
    assert probe_video(file, ClipSamplingConfig())[:2] == (1, 6)
    stored = io.BytesIO(file.read_bytes())  # as in a shard
    assert (
        sample_video(stored, ClipSamplingConfig(frames=3, fps=5, resolution=64), None) == clip
    ).all()
    for frames, step in ((whole, 8), (clip, 16)):
        starts = [int(np.argmax(frame[32, :, 0].astype(int) > frame[32, :, 2])) for frame in frames]
        assert starts == [step * number for number in range(len(frames))]
        assert np.abs(frames[:, 0, 0].astype(int) - corner).max() < 4


@pytest.mark.parametrize("clear", [True, False])
@pytest.mark.parametrize("name", ["a.webp", "a.png", "a.gif", "a.avif"])
def test_animated_images_are_read_as_videos(tmp_path: Path, name: str, clear: bool) -> None:
    """Covers partial frame updates. The transparent GIF disposes of every frame."""
    first, *others = moving_bar(clear)
    options = {"lossless": True} if name == "a.webp" else {}
    disposal = {"disposal": 2} if clear and name == "a.gif" else {}
    first.save(
        tmp_path / name, save_all=True, append_images=others, duration=100, **options, **disposal
    )
    assert_moving_bar(tmp_path / name, 255 if clear else (0, 0, 200))


@pytest.mark.parametrize(
    ("name", "container", "codec", "pixels"),
    [
        ("a.webm", "webm", "libvpx-vp9", "yuva420p"),
        ("copied.webm", "webm", "libvpx-vp9", "yuva420p"),
        ("a.mov", "mov", "prores_ks", "yuva444p10le"),
        ("b.mov", "mov", "png", "rgba"),
    ],
)
def test_transparent_videos_are_on_white(
    tmp_path: Path, name: str, container: str, codec: str, pixels: str
) -> None:
    with av.open(str(tmp_path / name), "w", format=container) as out:
        stream = out.add_stream(codec, rate=10)
        assert isinstance(stream, av.VideoStream)
        stream.width, stream.height, stream.pix_fmt = 64, 64, pixels
        if name == "copied.webm":  # FFmpeg copies its input's tag, and writes it in upper case
            stream.metadata["alpha_mode"] = "1"
        for number, frame in enumerate(moving_bar(clear=True)):
            shown = av.VideoFrame.from_ndarray(np.asarray(frame), format="rgba")
            shown = shown.reformat(format=pixels)
            shown.pts = number
            out.mux(stream.encode(shown))
        out.mux(stream.encode())
    assert_moving_bar(tmp_path / name, 255)


def test_animation_frame_durations_are_respected(tmp_path: Path) -> None:
    first, *others = moving_bar(clear=False)
    times = [100, 100, 600, 100, 100, 100]
    first.save(
        tmp_path / "a.webp", save_all=True, append_images=others, duration=times, lossless=True
    )
    clip = sample_video(
        tmp_path / "a.webp", ClipSamplingConfig(frames=4, fps=3, resolution=64), None
    )
    starts = [int(np.argmax(frame[32, :, 0] > 200)) for frame in clip]
    assert starts.count(16) == 2  # the third frame fills more than half of the duration
