"""Clips of the sprite world, drawn when they are used."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.synthetic.sprites.sampling import draw_clip, draw_pose


class SpriteClips:
    """Clips of the sprite world, drawn without files: `clip(index, seed)` is drawing `index`.

    A clip of one frame is a frame of a clip of 16. `emphasis`: see `draw_clip`. `poses` is the
    fraction of clips that `draw_pose` draws.
    """

    def __init__(
        self,
        clips: int,
        *,
        seed: int = 0,
        resolution: int = 64,
        frames: int = 16,
        emphasis: Mapping[str, int] | None = None,
        poses: float = 0.0,
    ) -> None:
        self._clips, self._seed = clips, seed
        self._resolution, self._frames = resolution, frames
        self._emphasis, self._poses = emphasis, poses

    def __len__(self) -> int:
        return self._clips

    def clip(self, index: int, seed: int) -> CaptionedClip:  # noqa: ARG002
        """Drawing `index`; `seed` is not used."""
        rng = np.random.default_rng([self._seed, index])
        if self._poses and rng.random() < self._poses:
            drawn = draw_pose(rng, self._resolution, self._frames)
        else:
            drawn = draw_clip(
                rng,
                self._resolution,
                self._frames,
                still=self._frames == 1,
                emphasis=self._emphasis,
            )
        return CaptionedClip(drawn.frames, drawn.caption, f"sprite {index}")
