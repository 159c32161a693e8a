"""Aspect ratio and frame count bucketing.

All clips in a batch must have the same shape, but a square crop removes the edges of portrait and
landscape videos. Each bucket instead approximates one aspect ratio at roughly the same pixel count
as the square crop (SDXL, arXiv 2307.01952, Sec. 2.3).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from demo_t2v.data.clips.frame_folders import FrameListCache
from demo_t2v.data.folder import get_media_type
from demo_t2v.data.video.images import read_image_aspect
from demo_t2v.data.video.reading import probe_video, probe_video_length
from demo_t2v.data.video.sampling import ClipSamplingConfig, ClipShape


class VideoMetadata(NamedTuple):
    """Properties of a video or image that determine the shape and number of its clips."""

    aspect: float
    """Display aspect ratio (width / height)."""
    frames: int
    rate: Fraction
    """Frame rate, or 0 for a still image."""


@dataclass(frozen=True)
class ShapeBuckets:
    """The available clip shapes, each with at most `sampling.resolution ** 2` pixels per frame.

    Height and width are multiples of `multiple`. If `multiple` is 0, all clips are square.
    `lengths` lists the frame counts allowed in addition to `sampling.frames`.
    """

    sampling: ClipSamplingConfig
    multiple: int = 0
    lengths: Sequence[int] = ()
    frame_folders: FrameListCache = field(default_factory=FrameListCache, compare=False)

    @property
    def has_variable_shape(self) -> bool:
        """True if the clip shape depends on the video."""
        return self.multiple > 0 or bool(self.lengths)

    def read_metadata(self, file: Path, *, with_aspect: bool = False) -> VideoMetadata:
        """Read the metadata of a video, image or frame folder.

        If all clips have the same shape, the aspect ratio is reported as 1 unless `with_aspect` is
        set. Raises VideoError or OSError if the file cannot be read.
        """
        if file.is_dir():
            images = self.frame_folders.list_frames(file)
            rate = Fraction(self.sampling.fps)
            return VideoMetadata(read_image_aspect(images[0]), len(images), rate)
        if get_media_type(file) == "picture":
            return VideoMetadata(read_image_aspect(file) if self.multiple else 1.0, 1, Fraction(0))
        if self.has_variable_shape or with_aspect:
            return VideoMetadata(*probe_video(file, self.sampling))
        return VideoMetadata(1.0, *probe_video_length(file, self.sampling))

    def select_shape(self, file: VideoMetadata) -> ClipShape:
        """Return the clip shape for a file with the given metadata."""
        frames = self.select_num_frames(file.frames, file.rate) if file.rate else 1
        return ClipShape(frames, *self.select_size(file.aspect))

    @cached_property
    def sizes(self) -> list[tuple[int, int]]:
        """All (height, width) buckets.

        In addition to the square bucket, each possible length of the short edge has one landscape
        and one portrait bucket, whose long edge is as long as the pixel budget allows.
        """
        side, step = self.sampling.resolution, self.multiple
        shorter = range(step, side, step) if step else ()
        wide = [(short, side**2 // short // step * step) for short in shorter]
        return [(side, side), *wide, *((width, height) for height, width in wide)]

    def select_size(self, aspect: float) -> tuple[int, int]:
        """Return the (height, width) bucket that needs the least cropping for an aspect ratio."""
        return max(
            self.sizes,
            key=lambda size: (compute_visible_fraction(aspect, *size), size[0] * size[1]),
        )

    def select_num_frames(self, total: int, rate: Fraction) -> int:
        """Return the longest clip length that a video of `total` frames at `rate` fps can fill.

        A length qualifies if the video can supply that many frames without being sampled faster
        than `sampling.fps`. If the video is too short for every length, the shortest length is
        returned.
        """
        if not self.lengths:
            return self.sampling.frames
        lengths = sorted({*self.lengths, self.sampling.frames})
        rates = {n: replace(self.sampling, frames=n).compute_clip_fps(total, rate) for n in lengths}
        fitting = [n for n in lengths if n <= total and rates[n] <= self.sampling.fps]
        return max(fitting, default=lengths[0])


def compute_visible_fraction(aspect: float, height: int, width: int) -> float:
    """Return the fraction of an image that remains after resizing and center-cropping it."""
    ratio = aspect * height / width
    return min(ratio, 1 / ratio)
