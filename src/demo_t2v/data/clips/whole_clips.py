"""Read a single clip from a video file or a folder of frames."""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import ClassVar, Final

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from demo_t2v.core.atomic_io import describe_os_error, hash_path
from demo_t2v.core.errors import VideoError
from demo_t2v.data.clips.stray_images import warn_about_stray_images
from demo_t2v.data.errors import prefix_errors
from demo_t2v.data.folder import get_media_type, is_system_file
from demo_t2v.data.video.images import read_image_aspect, read_image_size, read_rgb_image
from demo_t2v.data.video.reading import decode_frames, read_video, sample_clip
from demo_t2v.data.video.sampling import ClipSamplingConfig

Frames = NDArray[np.uint8]
"""RGB video frames of shape (F, H, W, 3)."""
_PNG_FILES: Final = "*.[pP][nN][gG]"
_OTHER_IMAGE_FILES: Final = "[!.]*.[jJwWbB]*[gGpP]"
"""Matches `.jpg`, `.jpeg`, `.webp` and `.bmp` files in either case."""
_SPREAD_FPS: Final = 1e-3
"""A frame rate low enough that the sampled frames are always spread over the whole video."""


def read_evenly_spaced_frames(source: Path, frames: int, resolution: int) -> NDArray[np.uint8]:
    """Read `frames` evenly spaced frames as a uint8 RGB array (F, resolution, resolution, 3).

    The first and last frames are included. Images in a folder are sorted naturally. Frames are
    resized so that the shorter edge equals `resolution`, then center-cropped. Raises VideoError if
    the source is missing, cannot be decoded, or has too few frames. The message names the source.
    """
    sampling = ClipSamplingConfig(frames, _SPREAD_FPS, resolution)
    return read_clip(source, sampling, Fraction(1))[0]


def get_evenly_spaced_indices(frames: int, count: int) -> list[int]:
    """Return `count` evenly spaced indices from the first frame to the last.

    Indices repeat if `count` exceeds `frames`.
    """
    return [round(index) for index in np.linspace(0, frames - 1, count)]


def read_clip(
    source: Path | Frames,
    sampling: ClipSamplingConfig | None,
    picture_rate: Fraction,
    rng: np.random.Generator | None = None,
) -> tuple[Frames, float]:
    """Sample a clip from a video file, a folder of images, or an array of frames.

    Args:
        source: The video to read.
        sampling: How to sample the clip. If None, all frames are returned unchanged.
        picture_rate: Frame rate assumed for folders and arrays.
        rng: Generator for a random start frame. If None, the clip starts at the first frame.

    Returns:
        The uint8 RGB clip of shape (F, H, W, 3) and its frame rate.

    Raises:
        VideoError: If the source is missing, cannot be decoded, or has too few frames.
    """
    if not isinstance(source, Path):
        return _sample_images(source, sampling, picture_rate, rng)
    try:
        if sampling is None and not source.is_dir():
            return read_video(source)
        with prefix_errors(source):
            if source.is_dir():
                return _sample_images(list_frames(source), sampling, picture_rate, rng)
            assert sampling is not None
            return sample_clip(source, sampling, rng)
    except OSError as error:
        raise VideoError(f"Cannot read {source}: {describe_os_error(error, source)}.") from None


def _sample_images(
    images: Sequence[Path] | Frames,
    sampling: ClipSamplingConfig | None,
    rate: Fraction,
    rng: np.random.Generator | None,
) -> tuple[Frames, float]:
    """Sample a clip from a sequence of images and return it with its frame rate."""
    if sampling is None:
        frames = [np.asarray(_load_image(image)) for image in images]
        if len({frame.shape for frame in frames}) > 1:
            raise VideoError("All frames must have the same size.")
        return np.stack(frames), float(rate)
    indices = sampling.sample_indices(len(images), rate, rng)
    height, width = sampling.size or (sampling.resolution, sampling.resolution)
    # keep only one full-size image in memory
    opened = (_load_image(images[index]) for index in indices)
    cropped = [ImageOps.fit(image, (width, height), Image.Resampling.BOX) for image in opened]
    clip = np.stack([np.asarray(image) for image in cropped])
    return clip, sampling.compute_clip_fps(len(images), rate)


def _load_image(image: Path | Frames) -> Image.Image:
    return read_rgb_image(image) if isinstance(image, Path) else Image.fromarray(image)


def probe_frame_folder(folder: Path) -> tuple[float, int]:
    """Return the aspect ratio and frame count of a folder of frames, or raise VideoError."""
    frames = list_frames(folder)
    return read_image_aspect(frames[0]), len(frames)


def read_frame_size(source: Path) -> tuple[int, int]:
    """Return the (height, width) of a video, image or folder of frames.

    Raises VideoError or OSError if the first frame cannot be read.
    """
    if source.is_dir():
        source = list_frames(source)[0]
    if get_media_type(source) == "picture":
        width, height = read_image_size(source)
        return height, width
    with source.open("rb") as stream, closing(decode_frames(stream)) as frames:  # type: ignore[type-var]
        for frame in frames:
            return frame.shape[0], frame.shape[1]
    raise VideoError("The video has no frames.")


def sample_frame_folder(
    folder: Path, sampling: ClipSamplingConfig, rng: np.random.Generator | None
) -> Frames:
    """Sample a clip from a folder of images.

    The clip consists of consecutive images, because a folder has no frame rate. If `rng` is None,
    the clip has no random offset.

    Raises VideoError on failure.
    """
    return _sample_images(list_frames(folder), sampling, Fraction(sampling.fps), rng)[0]


def hash_clip(source: Path) -> str:
    """Return the SHA-256 of a video file, or of the images that `list_frames` finds in a folder."""
    has_png = source.is_dir() and any(source.glob(_PNG_FILES))
    return hash_path(source, _PNG_FILES if has_png else _OTHER_IMAGE_FILES)


def list_frames(folder: Path) -> list[Path]:
    """List a folder's PNG files in natural order, or all its images if there are no PNG files.

    Raises VideoError if there are no images. The message does not name the folder.
    """
    files = [file for file in folder.iterdir() if not is_system_file(file.name)]
    images = natural_sort(file for file in files if get_media_type(file) == "picture")
    if not images:
        raise VideoError("The folder contains no images (png, jpg, webp, bmp).")
    frames = [file for file in images if file.suffix.lower() == ".png"] or images
    warn_about_stray_images(frames, images)
    return frames


def read_frames(source: Path) -> Frames:
    """Read all frames of a video file or a folder of images. Raises VideoError on failure."""
    return read_clip(source, None, Fraction(1))[0]


@dataclass(frozen=True)
class LazyFrames:
    """A lazy, array-like (F, H, W, 3) view of a video file or a folder of images.

    Only one decoded frame is in memory at a time. Each iteration restarts from the first frame and
    holds no file open, so thousands of instances can coexist. Iteration may raise VideoError or
    OSError.
    """

    file: Path
    dtype: ClassVar[np.dtype[np.uint8]] = np.dtype(np.uint8)

    def __iter__(self) -> Iterator[Frames]:
        with prefix_errors(self.file):
            if self.file.is_dir():
                yield from (np.asarray(read_rgb_image(frame)) for frame in list_frames(self.file))
            else:
                yield from decode_frames(io.BytesIO(self.file.read_bytes()))

    def __len__(self) -> int:
        return self.shape[0]

    @cached_property
    def shape(self) -> tuple[int, int, int, int]:
        """The shape (F, H, W, 3)."""
        first, *others = (frame.shape for frame in self)
        return 1 + len(others), *first


def natural_sort(frames: Iterable[Path]) -> list[Path]:
    """Sort files in natural order, so that `frame2.png` comes before `frame10.png`."""

    def key(file: Path) -> tuple[list[str | int], str]:
        texts = re.split(r"(\d+)", file.name)  # odd positions hold the numbers
        return [int(text) if index % 2 else text for index, text in enumerate(texts)], file.name

    return sorted(frames, key=key)
