"""What a training reads: captioned clips, and where they come from.

A source of one's own has `__len__` and `clip`, about twenty lines: see docs/own_dataset.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True)
class CaptionedClip:
    """One clip; `frames` is uint8 RGB of shape (F, H, W, 3), `key` identifies the video.

    `skipped` has a line for each bad video that was tried before this clip. `motions` has what
    happens in the clip, where it is known: motion prompts and the frames at which they begin.
    `latents` are float32 (C, F, h, w); None: the autoencoder computes them from the frames.
    """

    frames: NDArray[np.uint8]
    caption: str
    key: str
    skipped: tuple[str, ...] = ()
    motions: tuple[tuple[int, str], ...] = ()
    latents: NDArray[np.float32] | None = None


class ClipSource(Protocol):
    """What training reads: anything with a length that cuts a clip from its n-th video."""

    def __len__(self) -> int: ...

    def clip(self, index: int, seed: int) -> CaptionedClip:
        """A clip of video `index`, below the length; the same for the same (index, seed)."""
        ...


@dataclass(frozen=True)
class ClipItems:
    """A source for torch's DataLoader, whose sampler yields pairs (index, seed)."""

    source: ClipSource

    def __len__(self) -> int:
        return len(self.source)

    def __getitem__(self, item: tuple[int, int]) -> CaptionedClip:
        return self.source.clip(*item)
