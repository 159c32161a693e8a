"""A training clip source for the `sprites` dataset."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.synthetic.sprites.sampling import sample_sprite_clip, sample_static_clip


class SpriteClips:
    """A `ClipSource` that renders `sprites` clips on demand, without any files.

    Args:
        clips: Number of distinct clips.
        seed: Dataset seed. Each clip depends only on this seed and its index.
        resolution: Height and width in pixels.
        frames: Number of frames per clip. If 1, each clip is a random frame of a 16-frame clip.
        emphasis: Relative sampling weights, keyed by object or motion name. Unlisted objects and
            motions have a weight of 1.
        poses: Fraction of the clips that show a static object, usually at a random angle.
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
        """Render the clip at `index`. `seed` is ignored."""
        rng = np.random.default_rng([self._seed, index])
        if self._poses and rng.random() < self._poses:
            sample = sample_static_clip(rng, self._resolution, self._frames)
        else:
            sample = sample_sprite_clip(
                rng,
                self._resolution,
                self._frames,
                still=self._frames == 1,
                emphasis=self._emphasis,
            )
        return CaptionedClip(sample.frames, sample.caption, f"sprite {index}")
