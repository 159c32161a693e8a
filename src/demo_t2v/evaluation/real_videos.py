"""List the real videos of a folder, of which a table may select time ranges."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from demo_t2v.core.errors import EvaluationError, VideoError
from demo_t2v.data.clips.table_clips import ClipTable, VideoPart, read_table_clips
from demo_t2v.data.clips.whole_clips import read_clip
from demo_t2v.data.video import ClipSamplingConfig
from demo_t2v.evaluation.frame_stream import ClipFrames, scan_video
from demo_t2v.evaluation.videos import VideoSource, list_videos


@dataclass(frozen=True, eq=False)
class VideoRange(VideoSource):
    """A time range of a video, which is read like a video that was cut to that range."""

    whole: VideoSource = field(kw_only=True)
    part: VideoPart = field(kw_only=True)

    @property
    def label(self) -> str:
        return self.part.describe(self.source)

    @cached_property
    def sha256(self) -> str:
        """A hash of the video's content and of the range."""
        frames = self.part.frames
        text = f"{self.whole.sha256} {frames.start} {frames.stop}"
        return hashlib.sha256(text.encode()).hexdigest()

    def _read_frames(self, sampling: ClipSamplingConfig | None) -> tuple[ClipFrames, float]:
        file = Path(self.whole.label)
        try:
            if sampling is None:
                return scan_video(file, self.part)[0], self.fps
            sampling = replace(sampling, time_range=self.part.time_range)
            return read_clip(file, sampling, self.part.rate)
        except VideoError as error:
            raise VideoError(str(error).replace(str(file), self.label, 1)) from None


class RealVideos:
    """The videos of `--real`, and the clips that their table selects.

    Raises:
        UserError: If there are no videos, or the table needs `time_columns` or cannot be used.
    """

    def __init__(self, table: ClipTable) -> None:
        self.path = table.folder
        self._parts: dict[Path, list[VideoPart | None]] = {}
        for file, part in read_table_clips(table):
            self._parts.setdefault(_normalize(file), []).append(part)
        self.videos = self._list_videos()
        """The whole videos, including those that the table omits."""

    def _list_videos(self) -> list[VideoSource]:
        """List the folder. A table can also name videos behind a link or outside the folder."""
        try:
            videos = list_videos(self.path)
        except EvaluationError:
            if not self._parts:
                raise
            videos = []
        known = {_normalize(video.label) for video in videos}
        others = [file for file in self._parts if file not in known]
        return videos + [VideoSource(file.name, file, id=file.stem) for file in others]

    def select_clips(self, videos: Sequence[VideoSource]) -> list[VideoSource]:
        """Replace some of `self.videos` with their clips, in the order of their start times."""
        if not self._parts:
            return [*videos]
        clips = []
        for video in videos:
            parts = self._parts.get(_normalize(video.label), [])
            clips += [video] if None in parts else []
            ranges = sorted(filter(None, parts), key=lambda part: part.time_range)
            clips += [_cut(video, part) for part in ranges]
        return clips


def _normalize(path: Path | str) -> Path:
    return Path(os.path.abspath(path))  # noqa: PTH100 (two links to one file are two videos)


def _cut(video: VideoSource, part: VideoPart) -> VideoRange:
    name = part.describe(video.name)
    return VideoRange(name, video.source, id=video.id, fps=float(part.rate), whole=video, part=part)
