"""Buckets: sizes and lengths of clips that fit videos of any shape.

A batch has clips of one shape. Squares cut off the edges of portrait and wide videos; the sizes of
buckets have about their aspect ratios and the area of a square (SDXL, arXiv 2307.01952, sec. 2.3).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from demo_t2v.data.folder import kind
from demo_t2v.data.video.images import picture_aspect
from demo_t2v.data.video.reading import measure, measure_length
from demo_t2v.data.video.sampling import Sampling
from demo_t2v.data.video.sampling import Shape as Shape


class VideoMetadata(NamedTuple):
    """What the shape and the number of a file's clips follow from."""

    aspect: float
    """Width / height as it is shown."""
    frames: int
    rate: Fraction
    """Frames a second; 0: a picture."""


@dataclass(frozen=True)
class Buckets:
    """The shapes of clips whose frames have at most the pixels of the square of `sampling`.

    Sides are multiples of `multiple` pixels; 0: all clips are squares. `lengths` are numbers of
    frames besides `sampling.frames`.
    """

    sampling: Sampling
    multiple: int = 0
    lengths: Sequence[int] = ()

    @property
    def vary(self) -> bool:
        """Whether the shape of a video's clips depends on the video."""
        return self.multiple > 0 or bool(self.lengths)

    def shape(self, file: Path) -> Shape:
        """The shape of a file's clips, which shows most of it; a picture is a clip of one frame.

        Raises VideoError, OSError.
        """
        return self.shape_of(self.measure(file))

    def measure(self, file: Path, *, with_aspect: bool = False) -> VideoMetadata:
        """Measure a video or a picture. Raises VideoError, OSError.

        Where all clips have one shape, a file's aspect ratio is 1, unless it is asked for.
        """
        if kind(file) == "picture":
            return VideoMetadata(picture_aspect(file) if self.multiple else 1.0, 1, Fraction(0))
        if self.vary or with_aspect:
            return VideoMetadata(*measure(file, self.sampling))
        return VideoMetadata(1.0, *measure_length(file, self.sampling))

    def shape_of(self, file: VideoMetadata) -> Shape:
        """The shape of the clips of a file with these measures."""
        frames = self.frames(file.frames, file.rate) if file.rate else 1
        return Shape(frames, *self.size(file.aspect))

    @cached_property
    def sizes(self) -> list[tuple[int, int]]:
        """Heights and widths: the square, and for each shorter side the longest other one."""
        side, step = self.sampling.resolution, self.multiple
        shorter = range(step, side, step) if step else ()
        wide = [(short, side**2 // short // step * step) for short in shorter]
        return [(side, side), *wide, *((width, height) for height, width in wide)]

    def size(self, aspect: float) -> tuple[int, int]:
        """Height and width that show most of a picture; `aspect` is its width / height."""
        return max(self.sizes, key=lambda size: (visible_share(aspect, *size), size[0] * size[1]))

    def frames(self, total: int, rate: Fraction) -> int:
        """The most frames of a clip at full speed, of a video of `total` frames, `rate` a second.

        They are the fewest possible for a video that is too short for any.
        """
        lengths = sorted({*self.lengths, self.sampling.frames})
        rates = {n: replace(self.sampling, frames=n).clip_rate(total, rate) for n in lengths}
        fitting = [n for n in lengths if n <= total and rates[n] <= self.sampling.fps]
        return max(fitting, default=lengths[0])


def visible_share(aspect: float, height: int, width: int) -> float:
    """The part of a picture of this width / height that is seen after scaling and cropping."""
    ratio = aspect * height / width
    return min(ratio, 1 / ratio)
