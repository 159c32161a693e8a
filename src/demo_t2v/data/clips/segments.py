"""A clip source that splits long videos into individually indexed segments."""

from __future__ import annotations

import numpy as np

from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.sampling import ClipShape


class SegmentedClips:
    """A clip source in which every segment of every video has its own index.

    The segments of a video have consecutive indices.

    In every epoch, the segments of a long video cover the entire video, but their boundaries shift
    by a different offset. The constructor reads the metadata of every file.
    """

    def __init__(self, videos: VideoClips) -> None:
        self.videos = videos
        counts = np.array([videos.count_segments(row) for row in range(len(videos))])
        self._rows = np.repeat(np.arange(len(counts)), counts)
        self._offsets = np.cumsum(counts) - counts
        """Index of the first segment of each row."""

    def __len__(self) -> int:
        return len(self._rows)

    def clip(self, index: int, seed: int) -> CaptionedClip:
        """Return the clip at `index`, or a clip from another video if that video is unusable."""
        row = int(self._rows[index])
        return self.videos.clip(row, seed, index - int(self._offsets[row]))

    def get_sibling_indices(self, index: int) -> range:
        """Return the indices of all clips that come from the same video as the clip at `index`."""
        row = self._rows[index]
        return range(*np.searchsorted(self._rows, (row, row + 1)).tolist())

    def get_clip_shapes(self) -> list[ClipShape | None]:
        """Return the shape of each clip, with None for clips of missing or unusable videos."""
        shapes = self.videos.get_clip_shapes()
        return [shapes[row] for row in self._rows.tolist()]
