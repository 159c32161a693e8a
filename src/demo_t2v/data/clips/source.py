"""The interface between datasets and training.

A custom dataset only needs `__len__` and `clip`. See docs/datasets.md for a short example.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True)
class CaptionedClip:
    """A training clip with its caption.

    Attributes:
        frames: uint8 RGB array of shape (F, H, W, 3).
        caption: Text description of the clip.
        key: Identifier of the source video.
        skipped: One message for each unusable video that was tried before this clip.
        motions: (start frame, motion prompt) pairs that describe the action, if known.
        latents: Precomputed float32 latents of shape (C, F, h, w). If None, the VAE encodes
            `frames`.
        distractor: Latents of a second clip of the same subject, used by `p_distractor`.
        content: Caption that describes only the appearance, or "" if the dataset has none.
        motion: Caption that describes only the motion, or "" if the dataset has none.
        alternatives: All of the video's captions, including `caption`, if it has more than one.
        needs_motion_prompt: If True, `p_motion_off` never skips the motion branch for this clip.
    """

    frames: NDArray[np.uint8]
    caption: str
    key: str
    skipped: tuple[str, ...] = ()
    motions: tuple[tuple[int, str], ...] = ()
    latents: NDArray[np.float32] | None = None
    distractor: NDArray[np.float32] | None = None
    content: str = ""
    motion: str = ""
    alternatives: tuple[str, ...] = ()
    needs_motion_prompt: bool = False


class ClipSource(Protocol):
    """Protocol for training datasets: a sized collection of videos from which clips are sampled."""

    def __len__(self) -> int: ...

    def clip(self, index: int, seed: int) -> CaptionedClip:
        """Sample a clip from a video. The same arguments must always return the same clip.

        Args:
            index: Index of the video, from 0 to `len(self) - 1`.
            seed: Seed for any random choices, such as the start frame.

        Returns:
            The clip and its caption.
        """
        ...
