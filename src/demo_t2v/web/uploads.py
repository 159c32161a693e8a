"""Validate uploaded images, and bound the memory and disk space that they take."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from PIL import Image

from demo_t2v.core.errors import VideoError
from demo_t2v.core.limits import (
    MAX_STORED_UPLOAD_BYTES,
    MAX_STORED_UPLOADS,
    MAX_UPLOAD_PIXELS,
    MAX_UPLOAD_RESOLUTION,
)
from demo_t2v.data.video.images import is_baseline_jpeg, read_image_size, read_reduced_jpeg
from demo_t2v.web.fields import RequestError

_FORMATS: Final = ("JPEG", "PNG", "WEBP", "AVIF", "HEIF", "GIF", "BMP", "TIFF")
"""Other formats are refused because Pillow decodes some on opening, or runs a program for them."""


def check_uploaded_image(stream: BinaryIO) -> None:
    """Raise RequestError unless the header describes an image of an accepted format and size."""
    Image.init()
    formats = [name for name in _FORMATS if name in Image.OPEN]
    limit = f"{MAX_UPLOAD_PIXELS / 1e6:g} megapixels and {MAX_UPLOAD_RESOLUTION:,} pixels per side"
    if Image.MAX_IMAGE_PIXELS:
        limit += f" ({2 * Image.MAX_IMAGE_PIXELS / 1e6:.0f} megapixels for a baseline JPEG)"
    try:
        width, height = read_image_size(stream, formats)
    except (VideoError, OSError):
        raise RequestError(
            f"Upload a valid image ({', '.join(formats)}) of at most {limit}."
        ) from None
    if _is_oversized(width, height) and not is_baseline_jpeg(stream):
        raise RequestError(f"The image is {width}x{height}, but the limit is {limit}.")


def _is_oversized(width: int, height: int) -> bool:
    return width * height > MAX_UPLOAD_PIXELS or max(width, height) > MAX_UPLOAD_RESOLUTION


@contextmanager
def reduce_large_jpeg(image: str | None, folder: Path, min_size: int) -> Iterator[str | None]:
    """Yield the path of an image, or of a smaller copy in `folder` if it is an oversized JPEG."""
    if image is None or not _needs_reduction(Path(image)):
        yield image
        return
    copy = folder / "image.bmp"
    try:
        read_reduced_jpeg(Path(image), min_size).save(copy)
        yield str(copy)
    finally:
        copy.unlink(missing_ok=True)


def _needs_reduction(file: Path) -> bool:
    try:
        with file.open("rb") as stream:
            return is_baseline_jpeg(stream) and _is_oversized(*read_image_size(file))
    except (OSError, VideoError):  # reported when the image is loaded
        return False


class UploadStore:
    """Tracks the files that visitors have uploaded."""

    def __init__(self) -> None:
        self._sizes: dict[str, int] = {}
        """The size of each file by path, least recently used first."""

    def add(self, path: str, size: int) -> None:
        """Register an upload, and delete the least recently used uploads beyond the limits."""
        sizes = self._sizes
        sizes.pop(path, None)
        sizes[path] = size
        while len(sizes) > MAX_STORED_UPLOADS or sum(sizes.values()) > MAX_STORED_UPLOAD_BYTES:
            oldest = next(iter(sizes))
            del sizes[oldest]
            with suppress(OSError):  # the folder may hold the same image under another name
                Path(oldest).unlink(missing_ok=True)
                Path(oldest).parent.rmdir()

    def use(self, path: str) -> str:
        """Mark an upload as used and return its path. Raises RequestError for any other path."""
        if path not in self._sizes or not Path(path).is_file():
            raise RequestError("The image was not uploaded or has expired. Upload it again.")
        self._sizes[path] = self._sizes.pop(path)
        return path
