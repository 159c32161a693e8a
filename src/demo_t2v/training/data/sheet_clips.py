"""Sample the clips for a contact sheet, and tell where each one comes from."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from demo_t2v.data.clips.source import ClipSource
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.clips.whole_clips import get_evenly_spaced_indices

SHEET_CLIPS: Final = 12
"""Number of a dataset's clips on a contact sheet."""
T = TypeVar("T")


class SheetClip(NamedTuple):
    """A clip on a contact sheet."""

    origin: Sequence[str]
    """Lines such as "row 5", "8.00 to 9.50 s" and the name of the file."""
    caption: str
    frames: NDArray[np.uint8]


def select_evenly(items: Sequence[T], count: int = SHEET_CLIPS) -> list[T]:
    """Return up to `count` evenly spaced items."""
    indices = get_evenly_spaced_indices(len(items), min(len(items), count))
    return [items[index] for index in indices]


def sample_sheet_clips(source: ClipSource, seed: int) -> list[SheetClip]:
    """Sample evenly spaced clips. Raises ClipError if too many of them are unusable."""
    indices: Sequence[int] = range(len(source))
    if isinstance(source, VideoClips):
        indices = source.select_rows_to_open() or indices
    found = [sample_sheet_clip(source, index, seed) for index in select_evenly(indices)]
    return [clip for clip in found if clip.origin] or found[:1]


def sample_sheet_clip(source: ClipSource, index: int, seed: int) -> SheetClip:
    """Sample one clip. Its origin is empty if another video has replaced an unusable one."""
    clip = source.clip(index, seed)
    if clip.skipped:
        return SheetClip((), clip.caption, clip.frames)
    if not isinstance(source, VideoClips):
        return SheetClip((f"clip {index}", clip.key), clip.caption, clip.frames)
    parts = []
    if row := source.get_table_row(index):
        parts.append(f"row {row}")
    if seconds := source.locate_clip(index, seed):
        parts.append("{:.2f} to {:.2f} s".format(*seconds))
    return SheetClip((*parts, clip.key), clip.caption, clip.frames)
