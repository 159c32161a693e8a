"""Pictures and animations as they are shown: upright, on white, 8 bits, all frames."""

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

from demo_t2v.data.video import Sampling, measure, read_video, sample_video
from demo_t2v.data.video.decoding import VideoError
from demo_t2v.data.video.images import read_picture

WIDE = Image.new("RGBA", (64, 32), "red")
WIDE.paste((0, 0, 255, 0), (32, 0, 64, 32))  # its right half is blue, and cannot be seen
GREY = np.repeat(np.array([[0, 65535]], np.uint16), 32, axis=1).repeat(32, axis=0)


def assert_halves(file: Path, left: Any, right: Any) -> None:
    pixels = np.asarray(read_picture(file), dtype=int)
    assert pixels.shape == (32, 64, 3)
    assert np.abs(pixels[5, 5] - left).max() < 3
    assert np.abs(pixels[5, 60] - right).max() < 3


@pytest.mark.parametrize("name", ["a.png", "a.webp", "a.avif", "a.tif"])
def test_transparency_is_on_white(tmp_path: Path, name: str) -> None:
    WIDE.save(tmp_path / name)
    assert_halves(tmp_path / name, (255, 0, 0), 255)


@pytest.mark.parametrize("mode", ["LA", "L", "P", "RGB"])
def test_each_way_to_be_transparent(tmp_path: Path, mode: str) -> None:
    """Grey with alpha, and one colour that is clear."""
    if mode == "LA":
        picture, clear = WIDE.convert("LA"), {}
    else:
        solid = WIDE.convert("RGB")
        picture = solid.quantize(4) if mode == "P" else solid.convert(mode)
        clear = {"transparency": picture.getpixel((60, 5))}
    picture.save(tmp_path / "a.png", **clear)
    red = 76 if "L" in mode else (255, 0, 0)
    assert_halves(tmp_path / "a.png", red, 255)


def test_other_depths_and_colours(tmp_path: Path) -> None:
    Image.fromarray(GREY).save(tmp_path / "16.png")
    (tmp_path / "16.pgm").write_bytes(b"P5 64 32 65535\n" + GREY.astype(">u2").tobytes())
    Image.fromarray((GREY > 0).astype(np.uint8) * 255).convert("1").save(tmp_path / "1.png")
    for name in ("16.png", "16.pgm", "1.png"):
        assert_halves(tmp_path / name, 0, 255)
    for white, kind in ((1, "f"), (255, "f"), (65535, "f"), (255, "i"), (65535, "i")):
        Image.fromarray((GREY / 65535 * 0.5 * white).astype(f"{kind}4")).save(tmp_path / "32.tif")
        assert_halves(tmp_path / "32.tif", 0, 127)
    solid = WIDE.convert("RGB")
    solid.convert("CMYK").save(tmp_path / "a.jpg", quality=95)
    write_png_of_16_bits(tmp_path / "rgb.png", np.asarray(solid).astype(int) * 257)
    for name in ("a.jpg", "rgb.png"):
        assert_halves(tmp_path / name, (255, 0, 0), (0, 0, 255))


@pytest.mark.parametrize("name", ["a.jpg", "a.png", "a.webp"])
def test_a_colour_profile_is_heeded(tmp_path: Path, name: str) -> None:
    """The profile has the primaries of sRGB with red and blue swapped."""
    profile = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    for old, new in ((b"rXYZ", b"----"), (b"bXYZ", b"rXYZ"), (b"----", b"bXYZ")):
        profile = profile.replace(old, new)
    profile = profile.replace("sRGB".encode("utf-16-be"), "test".encode("utf-16-be"))
    picture = WIDE if name != "a.jpg" else WIDE.convert("RGB")
    picture.save(tmp_path / name, icc_profile=profile, quality=95)
    assert_halves(tmp_path / name, (0, 0, 255), (255, 0, 0) if name == "a.jpg" else 255)
    picture.save(tmp_path / name, icc_profile=b"damaged", quality=95)
    assert_halves(tmp_path / name, (255, 0, 0), (0, 0, 255) if name == "a.jpg" else 255)


def write_png_of_16_bits(file: Path, pixels: np.ndarray) -> None:
    """Pillow writes no such colours."""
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
def test_pictures_are_upright(tmp_path: Path, name: str) -> None:
    turned = Image.Exif()
    turned[0x0112] = 6  # orientation
    WIDE.convert("RGB").rotate(90, expand=True).save(tmp_path / name, exif=turned, quality=95)
    assert_halves(tmp_path / name, (255, 0, 0), (0, 0, 255))


def test_a_photo_of_an_iphone(tmp_path: Path) -> None:
    """It is read where pillow-heif is installed; its ending may be wrong."""
    (tmp_path / "a.jpg").write_bytes((Path(__file__).parents[1] / "data/photo.heic").read_bytes())
    if find_spec("pillow_heif"):
        assert_halves(tmp_path / "a.jpg", (255, 0, 0), (0, 0, 255))
    else:
        with pytest.raises(VideoError, match=r"a\.jpg is a HEIC photo; save it as JPEG, or run"):
            read_picture(tmp_path / "a.jpg")


@pytest.mark.parametrize("content", [b"", b"no picture", "half"])
def test_a_damaged_picture_is_one_line(tmp_path: Path, content: Any) -> None:
    WIDE.resize((640, 320)).save(tmp_path / "whole.png")
    whole = (tmp_path / "whole.png").read_bytes()
    (tmp_path / "a.png").write_bytes(whole[: len(whole) // 2] if content == "half" else content)
    with pytest.raises(VideoError, match=r"^a\.png is no complete picture$"):
        read_picture(tmp_path / "a.png")


def test_a_picture_of_too_many_pixels_is_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    WIDE.save(tmp_path / "a.png")
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 1000)
    with pytest.raises(VideoError, match=r"^a\.png has more than 2,000 pixels; make it smaller$"):
        read_picture(tmp_path / "a.png")


def ball(clear: bool) -> list[Image.Image]:
    """Six frames of a red bar that moves by 8 pixels a frame over blue, which may be clear."""
    frames = [Image.new("RGBA", (64, 64), (0, 0, 200, 0 if clear else 255)) for _ in range(6)]
    for number, frame in enumerate(frames):
        frame.paste("red", (8 * number, 16, 8 * number + 16, 48))
    return frames


def assert_ball(file: Path, corner: Any) -> None:
    """All frames, and a clip of three of them, have the bar at its places."""
    whole, fps = read_video(file)
    clip = sample_video(file, Sampling(frames=3, fps=5, resolution=64), None)
    assert (whole.shape, round(fps, 3)) == ((6, 64, 64, 3), 10)
    assert measure(file, Sampling())[:2] == (1, 6)
    stored = io.BytesIO(file.read_bytes())  # as in a shard
    assert (sample_video(stored, Sampling(frames=3, fps=5, resolution=64), None) == clip).all()
    for frames, step in ((whole, 8), (clip, 16)):
        starts = [int(np.argmax(frame[32, :, 0].astype(int) > frame[32, :, 2])) for frame in frames]
        assert starts == [step * number for number in range(len(frames))]
        assert np.abs(frames[:, 0, 0].astype(int) - corner).max() < 4


@pytest.mark.parametrize("clear", [True, False])
@pytest.mark.parametrize("name", ["a.webp", "a.png", "a.gif", "a.avif"])
def test_animated_pictures_are_videos(tmp_path: Path, name: str, clear: bool) -> None:
    """Frames that change a part of the picture, too; a clear GIF disposes of each frame."""
    first, *others = ball(clear)
    options = {"lossless": True} if name == "a.webp" else {}
    disposal = {"disposal": 2} if clear and name == "a.gif" else {}
    first.save(
        tmp_path / name, save_all=True, append_images=others, duration=100, **options, **disposal
    )
    assert_ball(tmp_path / name, 255 if clear else (0, 0, 200))


@pytest.mark.parametrize(
    ("name", "container", "codec", "pixels"),
    [
        ("a.webm", "webm", "libvpx-vp9", "yuva420p"),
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
        for number, frame in enumerate(ball(clear=True)):
            shown = av.VideoFrame.from_ndarray(np.asarray(frame), format="rgba")
            shown = shown.reformat(format=pixels)
            shown.pts = number
            out.mux(stream.encode(shown))
        out.mux(stream.encode())
    assert_ball(tmp_path / name, 255)


def test_the_times_of_an_animation_count(tmp_path: Path) -> None:
    first, *others = ball(clear=False)
    times = [100, 100, 600, 100, 100, 100]
    first.save(
        tmp_path / "a.webp", save_all=True, append_images=others, duration=times, lossless=True
    )
    clip = sample_video(tmp_path / "a.webp", Sampling(frames=4, fps=3, resolution=64), None)
    starts = [int(np.argmax(frame[32, :, 0] > 200)) for frame in clip]
    assert starts.count(16) == 2  # more than half of the time has the third frame
