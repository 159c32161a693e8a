"""Which frames of a video make a clip, and the shape of a clip."""

from __future__ import annotations

import math
from dataclasses import dataclass
from fractions import Fraction
from typing import TYPE_CHECKING, Final, NamedTuple

from demo_t2v.data.errors import VideoError

if TYPE_CHECKING:
    import numpy as np

_RATE_ERROR: Final = 0.01
"""Frame rates within this share are equal: containers round timestamps."""


class Shape(NamedTuple):
    """The frames, height and width of a clip."""

    frames: int
    height: int
    width: int


@dataclass(frozen=True)
class Sampling:
    """How a clip is cut from a video: `frames` square pictures, `fps` of them a second.

    `resolution` is their side in pixels; `size` is another height and width. With `repeat_frames` a
    video with fewer frames than a clip is used too. `piece` is the number of one of the clips that
    together show a long video (`pieces`); None: a clip from anywhere. Raises VideoError for values
    that are not positive.
    """

    frames: int = 16
    fps: float = 3.0
    resolution: int = 256
    repeat_frames: bool = False
    size: tuple[int, int] | None = None
    piece: int | None = None

    def __post_init__(self) -> None:
        if self.frames < 1 or self.resolution < 1 or not 0 < self.fps < math.inf:
            given = f"{self.frames} of {self.resolution} pixels at {self.fps:g} a second"
            raise VideoError(f"frames, fps and resolution should be positive, not {given}")

    def indices(self, total: int, rate: Fraction, rng: np.random.Generator | None) -> list[int]:
        """Indices of the clip's frames in a video of `total` frames, `rate` of them a second.

        They are 1/fps seconds apart, rounded down to integers, from a random start; without `rng`,
        from the first frame. In a video too short for that, they are spread over its length; in one
        slower than `fps`, they are consecutive. No frame is used twice. If the video has fewer
        frames than a clip, frames are repeated evenly with `repeat_frames`; otherwise that is a
        VideoError.
        """
        if total < (1 if self.repeat_frames else self.frames):
            raise VideoError(f"has {total} frames, a clip takes {self.frames}")
        step = self._step(total, rate)
        latest = int(total - 1 - (self.frames - 1) * step)
        if self.piece is not None and (pieces := self.pieces(total, rate)) > 1:
            phase = rng.random() if rng else 0.0  # the same for all pieces, which follow closely
            start = min(max(int((self.piece - 1 + phase) * total / (pieces - 1)), 0), latest)
        else:
            start = int(rng.integers(latest + 1)) if rng else 0
        return [start + int(number * step) for number in range(self.frames)]

    def pieces(self, total: int, rate: Fraction) -> int:
        """The number of clips that show a whole video; 1 for one that is at most two clips long."""
        length = self.frames * max(rate / Fraction(self.fps), Fraction(1))
        return math.ceil(total / length) + 1 if total > 2 * length else 1

    def clip_rate(self, total: int, rate: Fraction) -> float:
        """Frames a second of a clip of a video of `total` frames, `rate` of them a second.

        It is `fps`, unless the video is too short or slower.
        """
        step = self._step(total, rate)
        found = float(rate / step) if step else self.fps
        return self.fps if math.isclose(found, self.fps, rel_tol=_RATE_ERROR) else found

    def _step(self, total: int, rate: Fraction) -> Fraction:
        """Frames of the video from one frame of the clip to the next."""
        step, gaps = max(rate / Fraction(self.fps), Fraction(1)), self.frames - 1
        return Fraction(total - 1, gaps) if gaps * step > total - 1 else step
