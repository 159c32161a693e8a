"""Clips of the world `toys`, drawn when they are used."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.synthetic.toys.decomposed import sample_decomposed_clip
from demo_t2v.synthetic.toys.latents import small_pictures
from demo_t2v.synthetic.toys.sampling import draw_clip


@dataclass(frozen=True)
class ToyClips:
    """Clips of the world `toys`, drawn without files: `clip(index, seed)` is drawing `index`.

    A clip of one frame is a frame of a clip of 16.
    """

    clips: int
    seed: int = 0
    resolution: int = 128
    frames: int = 16
    figures: Sequence[str] = ()
    """Names of the figures; none: all."""
    small_pictures: int | None = None
    """Side of the small pictures that are the clips' latents, and of their frames. None: frames
    have `resolution`, and clips no latents."""
    decomposed: bool = False
    """Whether only the motion prompts describe the action; see `sample_decomposed_clip`."""

    def __len__(self) -> int:
        return self.clips

    def clip(self, index: int, seed: int) -> CaptionedClip:  # noqa: ARG002
        """Drawing `index`; `seed` is not used."""
        rng = np.random.default_rng([self.seed, index])
        still, figures, side = self.frames == 1, self.figures, self.small_pictures
        resolution = 2 * side if side else self.resolution  # large enough for optical flow
        if self.decomposed:
            drawn = sample_decomposed_clip(rng, resolution, self.frames, figures)
        else:
            drawn = draw_clip(rng, resolution, self.frames, still=still, figures=figures)
        clip = CaptionedClip(drawn.frames, drawn.caption, f"toys {index}", motions=drawn.motions)
        if side is None:
            return clip
        scene = drawn.scene, drawn.night, self.resolution
        return replace(clip, latents=small_pictures(drawn.truth, *scene, side))
