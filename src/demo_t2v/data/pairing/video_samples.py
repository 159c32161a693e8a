"""Open a few of a table's videos, for the rules that depend on their lengths."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from fractions import Fraction
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import av

from demo_t2v.core.errors import VideoError
from demo_t2v.data.video.containers import convert_ffmpeg_errors, open_video
from demo_t2v.data.video.paths import find_video

MAX_SAMPLED_ROWS: Final = 1000
"""Number of rows of a long table whose videos are looked for."""
FIRST_VIDEOS: Final = 100
"""Number of videos at the top that every sample includes, because a download starts there."""
MAX_OPENED_VIDEOS: Final = 200

Measure = Callable[[Path], tuple[float, int, Fraction]]
"""Returns a file's aspect ratio, frame count and frame rate, which is 0 for an image."""


class VideoLength(NamedTuple):
    """A video's key, frame count and frame rate."""

    key: str
    frames: int
    rate: Fraction

    @property
    def seconds(self) -> float:
        """The length in seconds."""
        return float(self.frames / self.rate)


def spread_keys(keys: Sequence[str]) -> Iterator[str]:
    """Yield all keys, starting with as many evenly spaced ones as can be opened."""
    step = math.ceil(len(keys) / MAX_OPENED_VIDEOS)
    return (key for offset in range(step) for key in keys[offset::step])


def iter_existing_files(folder: Path, keys: Iterable[str]) -> Iterator[tuple[str, Path]]:
    """Yield the keys and files of the first `MAX_OPENED_VIDEOS` videos that exist."""
    files = ((key, find_video(folder, key)) for key in keys)
    return islice(((key, file) for key, file in files if _exists(file)), MAX_OPENED_VIDEOS)


def read_stated_seconds(file: Path) -> float | None:
    """Return the length in a video's header, if any. This is much faster than `measure_video`."""
    with suppress(VideoError, OSError), convert_ffmpeg_errors():
        container, _ = open_video(file)
        with container:
            return container.duration / av.time_base if container.duration else None
    return None


def measure_video(key: str, file: Path, measure: Measure) -> VideoLength | None:
    """Return a video's length, or None for an image or a file that training reports as unusable."""
    with suppress(VideoError, OSError):
        _, frames, rate = measure(file)
        return VideoLength(key, frames, rate) if rate else None
    return None


def _exists(file: Path) -> bool:
    with suppress(OSError):
        return file.exists()
    return False
