"""Read still images, and the animated image formats that FFmpeg does not support."""

from __future__ import annotations

import io
import re
import struct
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from fractions import Fraction
from pathlib import Path
from typing import BinaryIO, Final

import av
import numpy as np
from numpy.typing import NDArray
from PIL import ExifTags, Image, ImageCms, ImageOps
from PIL.JpegImagePlugin import JpegImageFile

from demo_t2v.core.errors import VideoError
from demo_t2v.core.extras import get_install_command
from demo_t2v.data.video.timestamps import compute_mean_fps

with suppress(ImportError):  # optional dependency for iPhone photos
    from pillow_heif import register_heif_opener

    register_heif_opener()

_STRIP_HEIGHT: Final = 256
_HEIC: Final = re.compile(rb"....ftyp(hei[cx]|mif1)", re.DOTALL)
_PILLOW_ONLY: Final = re.compile(
    rb"RIFF....WEBP|....ftyp(avi[fs]|hei[cmsx]|hev[cx]|mif1|msf1)", re.DOTALL
)
"""Matches WebP, AVIF and HEIC headers.

These formats are read with Pillow because FFmpeg decodes only part of an animated or tiled file.
"""


def read_rgb_image(file: Path) -> Image.Image:
    """Read an image as 8-bit sRGB, applying its EXIF orientation and compositing it onto white.

    Raises OSError if the file is unreadable, or VideoError if it cannot be decoded. The VideoError
    message includes the file name but not its folder.
    """
    with (
        _suggest_heic_extra(file, f"the HEIC photo {file.name}"),
        _convert_pillow_errors(file.name),
        Image.open(file) as image,
    ):
        return _to_display_rgb(image)


@contextmanager
def _suggest_heic_extra(source: Path | BinaryIO, label: str) -> Iterator[None]:
    """Replace a VideoError with the install command if it is due to missing HEIC support."""
    try:
        yield
    except VideoError:
        if supports_heic() or not _HEIC.match(_read_signature(source)):
            raise
        raise VideoError(
            f"Reading {label} requires an optional dependency. Save the photo as JPEG, or run: "
            f"{get_install_command('heic')}"
        ) from None


def supports_heic() -> bool:
    """Return True if the optional Pillow plugin for HEIC photos is registered."""
    return "HEIF" in Image.OPEN


def is_baseline_jpeg(stream: BinaryIO) -> bool:
    """Return True for a JPEG that can be decoded at a reduced size without a full-size buffer.

    This excludes progressive and lossless files, and those that store each channel in its own scan.
    """
    stream.seek(0)
    try:
        image = JpegImageFile(stream)  # reads to the end of the first scan header
    except (SyntaxError, OSError):
        return False
    channels = len(image.getbands())
    length = 6 + 2 * channels
    stream.seek(-length - 2, io.SEEK_CUR)
    scan = stream.read(length + 2)
    has_all_channels = scan.startswith(struct.pack(">HHB", 0xFFDA, length, channels))
    is_lossless = scan[-3] != 0  # selects a predictor
    return has_all_channels and not is_lossless and not image.info.get("progressive")


def read_reduced_jpeg(file: Path, min_size: int) -> Image.Image:
    """Read a baseline JPEG like `read_rgb_image`, but at 1/2, 1/4 or 1/8 of its size.

    The smallest scale that leaves `min_size` pixels per side is used, or 1/2 if none does.
    """
    with _convert_pillow_errors(file.name), JpegImageFile(file) as image:
        size = max(1, min(min_size, min(image.size) // 2))
        image.draft(None, (size, size))
        return _to_display_rgb(image)


def read_image_as_clip(file: Path, size: tuple[int, int]) -> NDArray[np.uint8]:
    """Read an image as a resized, center-cropped, one-frame uint8 RGB clip (1, *size, 3).

    Raises the same errors as `read_rgb_image`.
    """
    fitted = ImageOps.fit(read_rgb_image(file), (size[1], size[0]), Image.Resampling.BICUBIC)
    return np.array(fitted)[None]


def read_image_aspect(file: Path) -> float:
    """Return an image's display aspect ratio. Raises the same errors as `read_rgb_image`."""
    width, height = read_rgb_image(file).size
    return width / height


def read_image_size(source: Path | BinaryIO, formats: Sequence[str] = ()) -> tuple[int, int]:
    """Return an image's displayed (width, height), reading only its header.

    `formats` restricts the Pillow formats to try. Raises OSError or VideoError on failure.
    """
    with _convert_pillow_errors(), Image.open(source, formats=list(formats) or None) as image:
        width, height = image.size
        # PNG's own `getexif` would decode the pixels. The size of a TIFF is already rotated.
        orientation = Image.Image.getexif(image).get(ExifTags.Base.Orientation)
        is_rotated = orientation in (5, 6, 7, 8) and image.format != "TIFF"
    return (height, width) if is_rotated else (width, height)


def composite_on_white(picture: Image.Image) -> Image.Image:
    """Convert an image to RGB, compositing any transparency onto white."""
    if not picture.has_transparency_data:
        return picture.convert("RGB")
    result = Image.new("RGB", picture.size)
    for top in range(0, picture.height, _STRIP_HEIGHT):  # avoids three full-size copies
        strip = picture.crop((0, top, picture.width, min(top + _STRIP_HEIGHT, picture.height)))
        white = Image.new("RGBA", strip.size, "white")
        result.paste(Image.alpha_composite(white, strip.convert("RGBA")), (0, top))
    return result


def requires_pillow(source: Path | BinaryIO) -> bool:
    """Return True if the file must be read with Pillow instead of FFmpeg. May raise OSError."""
    return _PILLOW_ONLY.match(_read_signature(source)) is not None


def _read_signature(source: Path | BinaryIO) -> bytes:
    if isinstance(source, Path):
        with source.open("rb") as stream:
            return _read_signature(stream)
    source.seek(0)
    return source.read(16)


class AnimatedImageReader:
    """Reads WebP and AVIF files with the `VideoReader` interface. A still image has one frame.

    Raises VideoError or OSError if the file cannot be read.
    """

    time_base: Final = Fraction(1, 1000)
    pixel_aspect: Final = 1.0

    def __init__(self, source: Path | BinaryIO) -> None:
        with _suggest_heic_extra(source, "a HEIC photo"), _convert_pillow_errors():
            self._image = Image.open(source)
            self.times = [
                self._read_timestamp(frame) for frame in range(getattr(self._image, "n_frames", 1))
            ]
        self.first, self.last = self.times[0], self.times[-1]
        seconds = (self.last - self.first) * self.time_base
        self.rate = compute_mean_fps(len(self.times), seconds, self.time_base) or Fraction(25)

    def close(self) -> None:
        """Close the file."""
        self._image.close()

    def count_frames(self) -> int:
        """Return the number of frames."""
        return len(self.times)

    def list_timestamps(self) -> list[int | None]:
        """Return the timestamp of each frame."""
        return [*self.times]

    def iter_frames(self) -> Iterator[av.VideoFrame]:
        """Decode all frames in order."""
        return self.iter_frames_at(self.times)

    def iter_frames_at(self, ticks: list[int]) -> Iterator[av.VideoFrame]:
        """Yield the frame displayed at each timestamp in `ticks`. Timestamps must be >= `first`."""
        for tick in ticks:
            with _convert_pillow_errors():
                self._image.seek(bisect_right(self.times, tick) - 1)
                pixels = np.asarray(_to_display_rgb(self._image))
            yield av.VideoFrame.from_ndarray(pixels, format="rgb24")

    def _read_timestamp(self, frame: int) -> int:
        self._image.seek(frame)
        self._image.load()
        return int(self._image.info.get("timestamp", 0))


def _to_display_rgb(image: Image.Image) -> Image.Image:
    # PNG and PGM have at most 16 bits per sample, although Pillow loads some as 32-bit.
    is_16_bits = image.mode.startswith("I;16") or image.format in ("PNG", "PPM")
    image.load()
    if image.getexif().get(ExifTags.Base.Orientation, 1) != 1:  # otherwise, it would only copy
        image = ImageOps.exif_transpose(image)
    if image.mode.startswith(("I", "F")):  # `convert` would clip these modes instead of scaling
        gray = np.asarray(image)
        if image.mode == "I":  # Pillow reads unsigned values as signed
            gray = gray.view(np.uint32)
        gray = np.nan_to_num(gray.astype(np.float64), copy=False, posinf=0.0, neginf=0.0)
        levels = (
            2.0**16 if is_16_bits and image.mode != "F" else _guess_white_level(image.mode, gray)
        )
        gray *= 256 / levels
        image = Image.fromarray(np.clip(gray, 0, 255, out=gray).astype(np.uint8))
    return composite_on_white(_to_srgb(image))


def _guess_white_level(mode: str, gray: NDArray[np.float64]) -> float:
    """Guess the white level of a 32-bit grayscale image, since the file does not store this value.

    Pixel values commonly span [0, 1] or the range of an 8-, 16- or 32-bit integer. Floating-point
    values may exceed the white level.
    """
    headroom, scales = (
        (8, (1.0, 2.0**8, 2.0**16)) if mode == "F" else (1, (2.0**8, 2.0**16, 2.0**31))
    )
    return next((scale for scale in scales if gray.max() < headroom * scale), 2.0**32)


def _to_srgb(image: Image.Image) -> Image.Image:
    """Convert an image from its embedded color profile, such as Display P3, to sRGB."""
    if not (profile := image.info.get("icc_profile")):
        return image
    if image.mode in ("P", "RGB"):
        image = image.convert("RGBA" if image.has_transparency_data else "RGB")
    try:
        source = ImageCms.ImageCmsProfile(io.BytesIO(profile))
        if "sRGB" in ImageCms.getProfileDescription(source):
            return image
        mode = "RGBA" if image.mode == "RGBA" else "RGB"
        srgb = ImageCms.createProfile("sRGB")
        return ImageCms.profileToProfile(image, source, srgb, outputMode=mode) or image
    except (ImageCms.PyCMSError, OSError, TypeError, ValueError):  # corrupt profile
        return image


@contextmanager
def _convert_pillow_errors(label: str = "The file") -> Iterator[None]:
    """Convert Pillow errors to VideoError, letting I/O errors propagate."""
    try:
        yield
    except Image.DecompressionBombError:
        limit = f"{2 * (Image.MAX_IMAGE_PIXELS or 0):,}"
        raise VideoError(f"{label} has more than {limit} pixels. Downscale it first.") from None
    except (OSError, SyntaxError, ValueError, EOFError, IndexError, struct.error) as error:
        if isinstance(error, OSError) and error.errno is not None:
            raise
        raise VideoError(f"{label} is truncated or is not a valid image.") from None
