"""Read a single clip from a video file or a folder of frames."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import ClassVar, Final

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from demo_t2v.core.errors import VideoError, prefix_errors
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.file_names import sort_paths
from demo_t2v.core.path_checks import describe_os_error
from demo_t2v.data.clips.frame_folders import list_frames
from demo_t2v.data.folder import get_media_type
from demo_t2v.data.video.images import read_image_size, read_rgb_image
from demo_t2v.data.video.reading import decode_frames, read_video, sample_clip
from demo_t2v.data.video.sampling import ClipSamplingConfig

Frames = NDArray[np.uint8]
"""RGB video frames of shape (F, H, W, 3)."""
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
        return sample_images(source, sampling, picture_rate, rng)
    try:
        if sampling is None and not source.is_dir():
            return read_video(source)
        with prefix_errors(source):
            if source.is_dir():
                return sample_images(list_frames(source), sampling, picture_rate, rng)
            assert sampling is not None
            return sample_clip(source, sampling, rng)
    except OSError as error:
        raise VideoError(f"Cannot read {source}: {describe_os_error(error, source)}.") from None


def sample_images(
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
    indices, fps = sampling.select_frames(len(images), rate, rng)
    height, width = sampling.size or (sampling.resolution, sampling.resolution)
    # keep only one full-size image in memory
    opened = (_load_image(images[index]) for index in indices)
    cropped = [ImageOps.fit(image, (width, height), Image.Resampling.BOX) for image in opened]
    return np.stack([np.asarray(image) for image in cropped]), fps


def _load_image(image: Path | Frames) -> Image.Image:
    return read_rgb_image(image) if isinstance(image, Path) else Image.fromarray(image)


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


def hash_clip(source: Path) -> str:
    """Return the SHA-256 of a video file, or of the images that `list_frames` finds in a folder."""
    if not source.is_dir():
        return hash_path(source)
    digest = hashlib.sha256()
    with suppress(VideoError):  # reported when the frames are read
        for file in sort_paths(list_frames(source)):
            digest.update(file.read_bytes())
    return digest.hexdigest()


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
