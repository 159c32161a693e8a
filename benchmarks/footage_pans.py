"""Pan a window over real clips, and measure the pan of a video.

The pixels are real. The camera motion is synthetic, so it is known exactly, and no single frame
reveals it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from typing import Final

import numpy as np
import torch
from footage_judge import NUM_FRAMES, RealVideo, percent_equal
from torch import Tensor
from torch.nn import functional as F

DIRECTIONS: Final = {"left": (0, -1), "right": (0, 1), "up": (-1, 0), "down": (1, 0)}
"""The unit vector (y, x) of each camera motion."""
SPEED: Final = 3
"""Pixels per frame."""
MARGIN: Final = 36
"""The real frames are enlarged by this many pixels to make room for the pan."""
VIDEOS_PER_PERSON: Final = 2
PANS_PER_VIDEO: Final = 3
MAX_SHIFT: Final = 2 * SPEED


@dataclass(frozen=True)
class Pan:
    """A clip (F, H, W, 3) in which the camera moves in one direction."""

    content: str
    direction: str
    is_held_out: bool
    frames: Tensor

    @property
    def caption(self) -> str:
        """The caption that both encoders receive."""
        return f"{self.content}, the camera pans {self.direction}"


def make_pans(videos: Sequence[RealVideo]) -> list[Pan]:
    """Pan over the videos of each outfit in all directions, one of which is held out."""
    rng, pans = np.random.default_rng(0), []
    for number, content in enumerate(dict.fromkeys(video.content for video in videos)):
        held_out = [*DIRECTIONS][number % len(DIRECTIONS)]
        for video in [video for video in videos if video.content == content][:VIDEOS_PER_PERSON]:
            size = video.frames.shape[1]
            large = F.interpolate(video.frames.movedim(3, 1), size + MARGIN, mode="bicubic")
            for direction, _ in product(DIRECTIONS, range(PANS_PER_VIDEO)):
                frames = _pan(large.movedim(1, 3), size, direction, rng)
                pans.append(Pan(content, direction, direction == held_out, frames))
    return pans


def _pan(large: Tensor, size: int, direction: str, rng: np.random.Generator) -> Tensor:
    # The middle of a pan has the same distribution in all directions.
    reach = SPEED * NUM_FRAMES // 2
    middle = rng.integers(reach, MARGIN - reach + 1, 2)
    first = int(rng.integers(len(large) - NUM_FRAMES + 1))
    frames = []
    for time in range(NUM_FRAMES):
        y, x = middle + np.array(DIRECTIONS[direction]) * (SPEED * time - reach + 1)
        frames.append(large[first + time, y : y + size, x : x + size])
    return torch.stack(frames)


def measure_displacement(clip: Tensor) -> Tensor:
    """Return the mean camera displacement (y, x) per frame, by exhaustive block matching.

    The displacement is signed, so flicker does not count as motion.
    """
    gray, inner = clip.float().mean(3), slice(MAX_SHIFT, -MAX_SHIFT)
    # Among equally good shifts, prefer the smallest.
    shifts = sorted(product(range(-MAX_SHIFT, MAX_SHIFT + 1), repeat=2), key=np.linalg.norm)
    errors = [
        (gray[:-1].roll((-y, -x), (1, 2)) - gray[1:])[:, inner, inner].abs().mean((1, 2))
        for y, x in shifts
    ]
    return torch.tensor(shifts).float()[torch.stack(errors).argmin(0)].mean(0)


def score_pans(clips: Sequence[Tensor], pans: Sequence[Pan]) -> tuple[float, float]:
    """Return the percentage of clips that pan in the requested direction, and their mean speed.

    The speed is the displacement along the requested direction, relative to `SPEED`.
    """
    vectors = torch.tensor([*DIRECTIONS.values()]).float()
    along = torch.stack([measure_displacement(clip) for clip in clips]) @ vectors.T
    wanted = [[*DIRECTIONS].index(pan.direction) for pan in pans]
    found = along.argmax(1).where(along.amax(1) > 0, -1).tolist()
    return percent_equal(found, wanted), float(along[range(len(pans)), wanted].mean()) / SPEED
