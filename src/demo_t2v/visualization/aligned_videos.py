"""Give videos one size, length and frame rate, so that they can play side by side."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import ClassVar, Final

import numpy as np
from PIL import Image, ImageOps

from demo_t2v.core.errors import VideoError, prefix_errors
from demo_t2v.data.clips.whole_clips import Frames, LazyFrames
from demo_t2v.data.video.containers import convert_ffmpeg_errors
from demo_t2v.data.video.reading import open_reader

_TOLERANCE: Final = 1e-6
"""Keeps rounding errors from shifting a video by one frame."""


@dataclass(frozen=True)
class TimedVideo:
    """A video file or a folder of frames, of which the first `length` frames are shown."""

    file: Path
    fps: float
    length: int
    size: tuple[int, int]
    """The width and height in pixels."""
    is_cut: bool = False

    @classmethod
    def probe(cls, file: Path, folder_fps: float, max_seconds: float | None = None) -> TimedVideo:
        """Measure a video. Raises VideoError or OSError if it cannot be read."""
        fps = folder_fps
        if not file.is_dir():
            with prefix_errors(file), convert_ffmpeg_errors(), closing(open_reader(file)) as video:
                fps = float(video.rate or folder_fps)
        frames = iter(LazyFrames(file))
        limit = None if max_seconds is None else math.ceil(max_seconds * fps)
        if not (shapes := [frame.shape for frame in islice(frames, limit)]):
            raise VideoError(f"{file} has no frames.")
        height, width, _ = shapes[0]
        return cls(file, fps, len(shapes), (width, height), next(frames, None) is not None)


@dataclass(frozen=True)
class AlignedVideo:
    """A lazy frame sequence that plays a video at its own speed, and then holds its last frame."""

    source: TimedVideo
    fps: float
    length: int
    size: tuple[int, int]
    """The width and height in pixels. A video of another aspect ratio gets black bars."""
    dtype: ClassVar[np.dtype[np.uint8]] = np.dtype(np.uint8)

    def __len__(self) -> int:
        return self.length

    @property
    def shape(self) -> tuple[int, int, int, int]:
        """The shape (F, H, W, 3)."""
        return self.length, self.size[1], self.size[0], 3

    def __iter__(self) -> Iterator[Frames]:
        shown = 0
        for number, frame in enumerate(islice(LazyFrames(self.source.file), self.source.length), 1):
            end = _count_frames(number / self.source.fps, self.fps)
            end = self.length if number == self.source.length else min(end, self.length)
            if end > shown:
                image = ImageOps.pad(Image.fromarray(frame), self.size, Image.Resampling.LANCZOS)
                yield from [np.asarray(image)] * (end - shown)
                shown = end


def align_videos(videos: Sequence[TimedVideo], max_fps: float = math.inf) -> list[AlignedVideo]:
    """Give the videos the highest frame rate, duration, width and height among them."""
    fps = min(max(video.fps for video in videos), max_fps)
    length = _count_frames(max(video.length / video.fps for video in videos), fps)
    width, height = (max(video.size[axis] for video in videos) for axis in (0, 1))
    return [AlignedVideo(video, fps, length, (width, height)) for video in videos]


def _count_frames(seconds: float, fps: float) -> int:
    """Count the frames that start within the first `seconds`."""
    return math.ceil(seconds * fps - _TOLERANCE)
