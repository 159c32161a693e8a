"""Pictures as they are shown, and animated ones that FFmpeg does not read."""

from __future__ import annotations

import io
import re
import struct
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fractions import Fraction
from pathlib import Path
from typing import BinaryIO, Final

import av
import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageCms, ImageOps

from demo_t2v.core.extras import install_command
from demo_t2v.data.errors import VideoError
from demo_t2v.data.video.decoding import mean_rate

with suppress(ImportError):  # an option, for photos of iPhones
    from pillow_heif import register_heif_opener

    register_heif_opener()

_HEIC: Final = re.compile(rb"....ftyp(hei[cx]|mif1)", re.DOTALL)
_FFMPEG_READS_NOT: Final = re.compile(
    rb"RIFF....WEBP|....ftyp(avi[fs]|hei[cmsx]|hev[cx]|mif1|msf1)", re.DOTALL
)
"""Starts of WebP, AVIF and HEIC. Of animated ones and of tiled photos FFmpeg decodes a part."""


def read_picture(file: Path) -> Image.Image:
    """A picture as it is shown: upright, on white, in sRGB with 8 bits a channel.

    Raises OSError for a file that cannot be read, and VideoError, which does not name the folder.
    """
    try:
        with _picture_errors(f"{file.name} "), Image.open(file) as picture:
            return _as_shown(picture)
    except VideoError:
        with file.open("rb") as stream:
            if not _HEIC.match(stream.read(12)):
                raise
        right = f"save it as JPEG, or run {install_command('heic')}"
        raise VideoError(f"{file.name} is a HEIC photo; {right}") from None


def read_still(file: Path, size: tuple[int, int]) -> NDArray[np.uint8]:
    """A picture as a clip of one frame, uint8 RGB (1, *size, 3): scaled, and its centre cropped.

    Raises as `read_picture`.
    """
    fitted = ImageOps.fit(read_picture(file), (size[1], size[0]), Image.Resampling.BICUBIC)
    return np.array(fitted)[None]


def picture_aspect(file: Path) -> float:
    """Width / height of a picture as it is shown. Raises as `read_picture`."""
    width, height = read_picture(file).size
    return width / height


def on_white(picture: Image.Image) -> Image.Image:
    """The picture in RGB; white is behind what is transparent."""
    if picture.has_transparency_data:
        white = Image.new("RGBA", picture.size, "white")
        picture = Image.alpha_composite(white, picture.convert("RGBA"))
    return picture.convert("RGB")


def is_read_by_pillow(source: Path | BinaryIO) -> bool:
    """Whether `AnimatedPicture` reads a file, and not FFmpeg. Raises OSError."""
    if isinstance(source, Path):
        with source.open("rb") as stream:
            return is_read_by_pillow(stream)
    source.seek(0)
    return _FFMPEG_READS_NOT.match(source.read(16)) is not None


class AnimatedPicture:
    """An open WebP or AVIF, with the interface of `VideoReader`; a still one has one frame.

    Raises VideoError, OSError.
    """

    time_base: Final = Fraction(1, 1000)
    pixel_aspect: Final = 1.0

    def __init__(self, source: Path | BinaryIO) -> None:
        with _picture_errors():
            self._picture = Image.open(source)
            self.times = [
                self._time(frame) for frame in range(getattr(self._picture, "n_frames", 1))
            ]
        self.first, self.last = self.times[0], self.times[-1]
        seconds = (self.last - self.first) * self.time_base
        self.rate = mean_rate(len(self.times), seconds, self.time_base) or Fraction(25)

    def close(self) -> None:
        """Close the file."""
        self._picture.close()

    def count(self) -> int:
        """The number of frames."""
        return len(self.times)

    def frames(self) -> Iterator[av.VideoFrame]:
        """All frames."""
        return self.frames_at(self.times)

    def frames_at(self, ticks: list[int]) -> Iterator[av.VideoFrame]:
        """The frames shown at `ticks`, times not before `first`."""
        for tick in ticks:
            with _picture_errors():
                self._picture.seek(bisect_right(self.times, tick) - 1)
                shown = np.asarray(_as_shown(self._picture))
            yield av.VideoFrame.from_ndarray(shown, format="rgb24")

    def _time(self, frame: int) -> int:
        self._picture.seek(frame)
        self._picture.load()
        return int(self._picture.info.get("timestamp", 0))


def _as_shown(picture: Image.Image) -> Image.Image:
    # PNG and PGM have 16 bits at most, though Pillow reads some of them as 32.
    is_16_bits = picture.mode.startswith("I;16") or picture.format in ("PNG", "PPM")
    picture = ImageOps.exif_transpose(picture)
    if picture.mode.startswith(("I", "F")):  # which `convert` would not scale but cut off
        grey = np.asarray(picture)
        if picture.mode == "I":  # Pillow reads numbers without a sign as if they had one
            grey = grey.view(np.uint32)
        grey = np.nan_to_num(grey.astype(np.float64), posinf=0.0, neginf=0.0)
        levels = 2.0**16 if is_16_bits and picture.mode != "F" else _levels(picture.mode, grey)
        picture = Image.fromarray(np.clip(grey * (256 / levels), 0, 255).astype(np.uint8))
    return on_white(_in_srgb(picture))


def _levels(mode: str, grey: NDArray[np.float64]) -> float:
    """The number above white in a grey picture of 32 bits, whose file does not say it.

    Programs write 0 to 1, or the numbers of 8, 16 or 32 bits. Floats may be a little above white.
    """
    above, scales = (8, (1.0, 2.0**8, 2.0**16)) if mode == "F" else (1, (2.0**8, 2.0**16, 2.0**31))
    return next((scale for scale in scales if grey.max() < above * scale), 2.0**32)


def _in_srgb(picture: Image.Image) -> Image.Image:
    """The picture without its colour profile, such as Display P3 of phones."""
    if not (profile := picture.info.get("icc_profile")):
        return picture
    if picture.mode in ("P", "RGB"):
        picture = picture.convert("RGBA" if picture.has_transparency_data else "RGB")
    try:
        source = ImageCms.ImageCmsProfile(io.BytesIO(profile))
        if "sRGB" in ImageCms.getProfileDescription(source):
            return picture
        mode = "RGBA" if picture.mode == "RGBA" else "RGB"
        srgb = ImageCms.createProfile("sRGB")
        return ImageCms.profileToProfile(picture, source, srgb, outputMode=mode) or picture
    except (ImageCms.PyCMSError, OSError, TypeError, ValueError):  # a damaged profile
        return picture


@contextmanager
def _picture_errors(label: str = "") -> Iterator[None]:
    """Raise Pillow's errors as VideoError, except those of the disk."""
    try:
        yield
    except Image.DecompressionBombError:
        most = f"{2 * (Image.MAX_IMAGE_PIXELS or 0):,}"
        raise VideoError(f"{label}has more than {most} pixels; make it smaller") from None
    except (OSError, SyntaxError, ValueError, EOFError, struct.error) as error:
        if isinstance(error, OSError) and error.errno is not None:
            raise
        raise VideoError(f"{label}is no complete picture") from None
