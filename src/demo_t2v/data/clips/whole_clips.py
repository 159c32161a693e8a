"""Read a single clip from a video file or a folder of frames."""

from __future__ import annotations

import hashlib
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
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
from demo_t2v.core.file_names import sort_paths
from demo_t2v.data.errors import prefix_errors
from demo_t2v.data.folder import get_media_type, is_system_file
from demo_t2v.data.video.images import read_image_aspect, read_image_size, read_rgb_image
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
    indices, fps = sampling.select_frames(len(images), rate, rng)
    height, width = sampling.size or (sampling.resolution, sampling.resolution)
    # keep only one full-size image in memory
    opened = (_load_image(images[index]) for index in indices)
    cropped = [ImageOps.fit(image, (width, height), Image.Resampling.BOX) for image in opened]
    return np.stack([np.asarray(image) for image in cropped]), fps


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
    if not source.is_dir():
        return hash_path(source)
    digest = hashlib.sha256()
    with suppress(VideoError):  # reported when the frames are read
        for file in sort_paths(list_frames(source)):
            digest.update(file.read_bytes())
    return digest.hexdigest()


def list_images(folder: Path) -> list[Path]:
    """List the images in a folder in natural order."""
    files = (file for file in folder.iterdir() if not is_system_file(file.name))
    return natural_sort(file for file in files if get_media_type(file) == "picture")


def list_frames(folder: Path) -> list[Path]:
    """List the largest series of like names among a folder's images, in natural order.

    Raises VideoError if there are no images or two such series. The message omits the folder.
    """
    if not (images := list_images(folder)):
        raise VideoError("The folder contains no images (png, jpg, webp, bmp).")
    series = _group_into_series(images)
    size = max(map(len, series))
    if size == 1:
        return [file for file in images if _is_png(file)] or images
    # `0.png` wins over its copy `0.jpg`, and both win over `0_mask.png`.
    frames, *others = sorted(
        (files for files in series if len(files) == size),
        key=lambda files: (len(_get_pattern(files[0])), not _is_png(files[0])),
    )
    for other, *_ in others:
        if _get_pattern(frames[0]) not in _get_pattern(other):
            raise VideoError(
                f"The images named like {frames[0].name} and like {other.name} could both be the "
                "frames. Keep one series in the folder."
            )
    return frames


def _group_into_series(images: Sequence[Path]) -> list[list[Path]]:
    """Group images by the text before their number, and by the rest if the numbers repeat."""
    groups: dict[tuple[str, bool], list[Path]] = {}
    for file in images:
        groups.setdefault((_get_pattern(file).partition("0")[0], _is_png(file)), []).append(file)
    series: dict[object, list[Path]] = {}
    for key, files in groups.items():
        has_repeats = len({tuple(re.findall(r"\d+", file.stem)) for file in files}) < len(files)
        for file in files:
            series.setdefault((key, has_repeats and _get_pattern(file)), []).append(file)
    return [*series.values()]


def _get_pattern(image: Path) -> str:
    return re.sub(r"\d+", "0", image.stem.lower())


def _is_png(image: Path) -> bool:
    return image.suffix.lower() == ".png"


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
