"""Clips that are given one by one: a video file or a folder of frames, over its whole length."""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import ClassVar, Final

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from demo_t2v.core.atomic_io import reason
from demo_t2v.data.errors import VideoError, prefix_errors
from demo_t2v.data.folder import is_leftover, kind
from demo_t2v.data.video.images import read_picture
from demo_t2v.data.video.reading import decode_frames, read_video, sample_clip
from demo_t2v.data.video.sampling import Sampling

Frames = NDArray[np.uint8]
"""A video's RGB frames (F, H, W, 3)."""
_SPREAD: Final = 1e-3
"""Frames a second, so few that the frames of a clip are spread over the whole video."""


def read_whole_clip(source: Path, frames: int, resolution: int) -> NDArray[np.uint8]:
    """`frames` frames of a video file or a folder of pictures, uint8 RGB (F, side, side, 3).

    They are spread evenly over the whole length, the first and the last one included. Pictures are
    in the order of `in_order`. The short side is scaled to `resolution`, the centre is cropped.
    Raises VideoError, which names the source, for a source that does not exist, does not decode or
    has fewer frames.
    """
    sampling = Sampling(frames, _SPREAD, resolution)
    return read_clip(source, sampling, Fraction(1))[0]


def spread_indices(frames: int, count: int) -> list[int]:
    """`count` indices of `frames` frames, evenly spread from the first to the last.

    Indices repeat where `count` is more than `frames`.
    """
    return [round(index) for index in np.linspace(0, frames - 1, count)]


def read_clip(
    source: Path | Frames,
    sampling: Sampling | None,
    picture_rate: Fraction,
    rng: np.random.Generator | None = None,
) -> tuple[Frames, float]:
    """A clip of a video file, a folder of pictures or frames in memory, and its frames a second.

    The clip is uint8 RGB (F, side, side, 3). It begins at a random frame; without `rng`, at the
    first one. Without `sampling` it has all frames as they are. Folders and frames in memory have
    `picture_rate` pictures a second. Raises VideoError as `read_whole_clip`.
    """
    if not isinstance(source, Path):
        return _cut(source, sampling, picture_rate, rng)
    try:
        if sampling is None and not source.is_dir():
            return read_video(source)
        with prefix_errors(source):
            if source.is_dir():
                return _cut(list_frames(source), sampling, picture_rate, rng)
            assert sampling is not None
            return sample_clip(source, sampling, rng)
    except OSError as error:
        raise VideoError(f"{source}: cannot be read ({reason(error, source)})") from None


def _cut(
    pictures: Sequence[Path] | Frames,
    sampling: Sampling | None,
    rate: Fraction,
    rng: np.random.Generator | None,
) -> tuple[Frames, float]:
    """A clip of pictures, and its frames a second. Raises VideoError, OSError."""
    if sampling is None:
        frames = [np.asarray(_open(picture)) for picture in pictures]
        if len({frame.shape for frame in frames}) > 1:
            raise VideoError("has frames of different sizes")
        return np.stack(frames), float(rate)
    indices = sampling.indices(len(pictures), rate, rng)
    side = sampling.resolution, sampling.resolution
    opened = (_open(pictures[index]) for index in indices)  # one full size at a time
    squares = [ImageOps.fit(picture, side, Image.Resampling.BOX) for picture in opened]
    clip = np.stack([np.asarray(square) for square in squares])
    return clip, sampling.clip_rate(len(pictures), rate)


def _open(picture: Path | Frames) -> Image.Image:
    return read_picture(picture) if isinstance(picture, Path) else Image.fromarray(picture)


def list_frames(folder: Path) -> list[Path]:
    """The frames in a folder in the order of `in_order`: its PNG files, or else all pictures.

    Raises VideoError, whose message does not name the folder, for one without pictures.
    """
    files = [file for file in folder.iterdir() if not is_leftover(file.name)]
    pictures = in_order(file for file in files if kind(file) == "picture")
    if not pictures:
        raise VideoError("is a folder without pictures (png, jpg, webp, bmp)")
    return [file for file in pictures if file.suffix.lower() == ".png"] or pictures


def read_frames(source: Path) -> Frames:
    """All frames of a video file or of a folder of pictures. Raises VideoError."""
    return read_clip(source, None, Fraction(1))[0]


@dataclass(frozen=True)
class StoredFrames:
    """The frames (H, W, 3) of a video file or of a folder of pictures.

    It is used as an array (F, H, W, 3), with a frame in memory at a time. Each iteration begins
    anew, and keeps no file open, so that there may be a thousand. Raises VideoError, OSError.
    """

    file: Path
    dtype: ClassVar[np.dtype[np.uint8]] = np.dtype(np.uint8)

    def __iter__(self) -> Iterator[Frames]:
        with prefix_errors(self.file):
            if self.file.is_dir():
                yield from (np.asarray(read_picture(frame)) for frame in list_frames(self.file))
            else:
                yield from decode_frames(io.BytesIO(self.file.read_bytes()))

    def __len__(self) -> int:
        return self.shape[0]

    @cached_property
    def shape(self) -> tuple[int, int, int, int]:
        """(F, H, W, 3)."""
        first, *others = (frame.shape for frame in self)
        return 1 + len(others), *first


def in_order(frames: Iterable[Path]) -> list[Path]:
    """Files in the order of the numbers in their names: `frame2.png` before `frame10.png`."""

    def key(file: Path) -> tuple[list[str | int], str]:
        texts = re.split(r"(\d+)", file.name)  # every second one is a number
        return [int(text) if index % 2 else text for index, text in enumerate(texts)], file.name

    return sorted(frames, key=key)
