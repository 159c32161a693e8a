"""All clips of long videos, as a source in which each has a number."""

from __future__ import annotations

import numpy as np

from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.sampling import Shape


class SegmentedClips:
    """The clips of `videos` by their numbers, those of a video one after another.

    The clips of a long video show all of it in every epoch, and begin elsewhere in each. Every file
    is measured.
    """

    def __init__(self, videos: VideoClips) -> None:
        self.videos = videos
        counts = np.array([videos.pieces(row) for row in range(len(videos))])
        self._rows = np.repeat(np.arange(len(counts)), counts)
        self._firsts = np.cumsum(counts) - counts
        """The number of each row's first clip."""

    def __len__(self) -> int:
        return len(self._rows)

    def clip(self, index: int, seed: int) -> CaptionedClip:
        """Clip `index`, or one of another video if this one is bad."""
        row = int(self._rows[index])
        return self.videos.clip(row, seed, index - int(self._firsts[row]))

    def of_same_video(self, index: int) -> range:
        """The numbers of all clips of a clip's video."""
        row = self._rows[index]
        return range(*np.searchsorted(self._rows, (row, row + 1)).tolist())

    def shapes(self) -> list[Shape | None]:
        """The shape of each clip; None for those of videos that are missing or bad."""
        shapes = self.videos.shapes()
        return [shapes[row] for row in self._rows.tolist()]
