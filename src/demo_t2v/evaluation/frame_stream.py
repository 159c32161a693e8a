"""Read videos of any length in constant memory, and animations with their pauses."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from fractions import Fraction
from itertools import islice
from pathlib import Path
from statistics import mean
from typing import Final, Self, cast, overload

import numpy as np
from PIL import Image, ImageSequence

from demo_t2v.core.errors import VideoError, prefix_errors
from demo_t2v.core.path_checks import describe_os_error
from demo_t2v.data.clips.frame_folders import list_frames
from demo_t2v.data.clips.table_clips import VideoPart
from demo_t2v.data.clips.whole_clips import Frames, read_clip
from demo_t2v.data.video import ClipSamplingConfig
from demo_t2v.data.video.containers import convert_ffmpeg_errors
from demo_t2v.data.video.decoding import VideoReader
from demo_t2v.data.video.frame_grids import get_frame_time
from demo_t2v.data.video.images import read_rgb_image, requires_pillow
from demo_t2v.data.video.reading import iter_rgb_frames, iter_rgb_frames_at, open_reader

MAX_DECODED_BYTES: Final = 16 << 20
"""A video up to this decoded size stays in memory. A larger one is decoded again for each pass."""
ANIMATION_EXTENSIONS: Final = (".gif", ".webp")
_MIN_PAUSE: Final = 1.75
"""Shortest pause, in frame intervals. Rounded GIF delays differ by a factor of up to 1.5."""


@dataclass(frozen=True)
class FrameStream:
    """Frames (F, H, W, 3) of a file or folder, which are decoded one at a time on each iteration.

    Indexing with a slice or a list of indices, which must not decrease, gives another stream.
    Iteration raises VideoError if the video has become unreadable or shorter.
    """

    source: Path
    indices: Sequence[int]
    """The index of each frame in the source."""
    frame_shape: tuple[int, ...]
    part: VideoPart | None = None
    """The part of the source that `indices` count in. None means the whole video."""

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape (F, H, W, 3)."""
        return len(self), *self.frame_shape

    def __len__(self) -> int:
        return len(self.indices)

    @overload
    def __getitem__(self, key: int) -> Frames: ...
    @overload
    def __getitem__(self, key: slice | list[int]) -> Self: ...
    def __getitem__(self, key: int | slice | list[int]) -> Frames | Self:
        if isinstance(key, slice):
            return replace(self, indices=self.indices[key])
        if isinstance(key, list):
            return replace(self, indices=[self.indices[index] for index in key])
        return next(iter(self[[key]]))

    def __iter__(self) -> Iterator[Frames]:
        with open_frames(self.source, self.part) as (frames, _):
            position = -1
            for index in self.indices:
                if index > position:
                    frame, position = next(islice(frames, index - position - 1, None), None), index
                if frame is None:
                    raise VideoError("The video has changed during the evaluation. Run it again.")
                yield frame


ClipFrames = Frames | FrameStream
"""RGB frames (F, H, W, 3) that may not fit in memory. Iterate, or use `iter_batches`."""


def iter_batches(frames: Iterable[Frames], size: int, overlap: int = 0) -> Iterator[Frames]:
    """Yield new arrays of up to `size` further frames, after the last `overlap` earlier ones."""
    remaining = iter(frames)
    kept = [*islice(remaining, overlap)]
    while batch := [*islice(remaining, size)]:
        batch = kept + batch
        kept = batch[len(batch) - overlap :]
        yield np.stack(batch)


def scan_video(source: Path, part: VideoPart | None = None) -> tuple[ClipFrames, float]:
    """Decode a video or a part of it once, and return the frames and the rate (0 for a folder).

    Raises VideoError if the video is unreadable, is empty, or has frames of different sizes.
    """
    kept, shapes, count = [], set(), 0
    with open_frames(source, part) as (frames, fps):
        for count, frame in enumerate(frames, 1):
            shapes.add(frame.shape)
            if count * frame.nbytes <= MAX_DECODED_BYTES:
                kept.append(frame)
        if not count or not (fps or source.is_dir()):
            raise VideoError("The video has no frames.")
        if len(shapes) > 1:
            raise VideoError("All frames must have the same size.")
        if len(kept) == count:
            return np.stack(kept), fps
        return FrameStream(source, range(count), shapes.pop(), part), fps


@contextmanager
def open_frames(
    source: Path, part: VideoPart | None = None
) -> Iterator[tuple[Iterator[Frames], float]]:
    """Yield the frames of a file or folder, and the frame rate, or 0 if there is none.

    Any error in the block that concerns the video becomes a VideoError that names it.
    """
    try:
        with prefix_errors(source), convert_ffmpeg_errors():
            if source.is_dir():
                files = list_frames(source)
                files = files[part.frames.start : part.frames.stop] if part else files
                yield (np.asarray(read_rgb_image(file)) for file in files), 0
            else:
                with closing(open_reader(source)) as video:
                    if part:
                        times = [get_frame_time(index, part.rate) for index in part.frames]
                        yield iter_rgb_frames_at(video, times), float(part.rate)
                    else:
                        yield iter_rgb_frames(video), float(video.rate or 0)
    except OSError as error:
        raise VideoError(f"Cannot read {source}: {describe_os_error(error, source)}.") from None


def read_with_pauses(file: Path, sampling: ClipSamplingConfig | None) -> tuple[ClipFrames, float]:
    """Read a file like `read_clip`, but repeat an animation's frames for as long as they are shown.

    Raises VideoError if the video cannot be decoded or is too short.
    """
    # In a video container, uneven timestamps also come from jitter and from cuts.
    if file.suffix.lower() not in ANIMATION_EXTENSIONS:
        return read_clip(file, sampling, Fraction(1)) if sampling else scan_video(file)
    frames, fps = scan_video(file)
    with prefix_errors(file), convert_ffmpeg_errors():
        repeats, rate = _count_repeats(_read_durations(file))
        if sum(repeats) > len(repeats) == len(frames):
            if sum(repeats) * math.prod(frames.shape[1:]) > MAX_DECODED_BYTES:
                frames = FrameStream(file, range(len(frames)), frames.shape[1:])
            frames = frames[[index for index, count in enumerate(repeats) for _ in range(count)]]
            if sampling is None:
                return frames, float(rate)
            return read_clip(cast("Frames", frames), sampling, rate)  # reads single frames
    return read_clip(file, sampling, Fraction(1)) if sampling else (frames, fps)


def _read_durations(file: Path) -> list[Fraction]:
    """Return the display time of each frame in seconds, or 0 if it is unknown."""
    if not requires_pillow(file):
        with closing(VideoReader(file)) as video:
            return video.list_durations()
    durations = []
    with Image.open(file) as image:
        for frame in ImageSequence.Iterator(image):
            frame.load()  # sets the duration
            durations.append(Fraction(frame.info.get("duration", 0)) / 1000)
    return durations


def _count_repeats(durations: list[Fraction]) -> tuple[list[int], Fraction]:
    """Return the number of frame intervals that each frame lasts, and the rate between pauses."""
    known = sorted(filter(None, durations))
    if not known:
        return [], Fraction(1)
    pause = _MIN_PAUSE * known[(len(known) - 1) // 4]
    rate = 1 / mean(duration for duration in known if duration < pause)
    # Round ties down, because Pillow truncates GIF delays, which overstates the rate.
    repeats = [
        math.ceil(duration * rate - 0.5) if duration >= pause else 1 for duration in durations
    ]
    return repeats, rate
