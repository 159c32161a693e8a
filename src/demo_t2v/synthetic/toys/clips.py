"""A training clip source for the `toys` dataset."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.synthetic.toys.decomposed import sample_decomposed_clip
from demo_t2v.synthetic.toys.latents import compute_latents
from demo_t2v.synthetic.toys.sampling import sample_toy_clip


@dataclass(frozen=True)
class ToyClips:
    """A `ClipSource` that renders `toys` clips on demand, without any files.

    Each clip depends only on `seed` and its index. If `frames` is 1, each clip is a random frame of
    a 16-frame clip.
    """

    clips: int
    seed: int = 0
    resolution: int = 128
    frames: int = 16
    figures: Sequence[str] = ()
    """Characters to sample from. If empty, all characters are used."""
    small_pictures: int | None = None
    """Height and width of the precomputed latents, or None for clips without latents.

    If set, the frames are rendered at twice this size, and `resolution` is ignored.
    """
    decomposed: bool = False
    """If True, only the motion prompts describe the action. See `sample_decomposed_clip`."""
    balanced: bool = False
    """If True, oversample timelines and left-facing poses. Requires `decomposed`."""
    p_open_scene: float | None = None
    """See `sample_decomposed_clip`."""

    def __len__(self) -> int:
        return self.clips

    def clip(self, index: int, seed: int) -> CaptionedClip:  # noqa: ARG002
        """Render the clip at `index`. `seed` is ignored."""
        rng = np.random.default_rng([self.seed, index])
        still, characters, latent_size = self.frames == 1, self.figures, self.small_pictures
        resolution = (
            2 * latent_size if latent_size else self.resolution
        )  # large enough for optical flow
        if self.decomposed:
            sample = sample_decomposed_clip(
                rng, resolution, self.frames, characters, self.balanced, self.p_open_scene
            )
        else:
            sample = sample_toy_clip(rng, resolution, self.frames, still=still, figures=characters)
        clip = CaptionedClip(
            sample.frames,
            sample.caption,
            f"toys {index}",
            motions=sample.motions,
            needs_motion_prompt=sample.needs_motion_prompt,
        )
        if latent_size is None:
            return clip
        if sample.distractor:
            other = compute_latents(*sample.distractor, sample.night, self.resolution, latent_size)
            clip = replace(clip, distractor=other)
        scene = sample.scene, sample.night, self.resolution
        return replace(clip, latents=compute_latents(sample.truth, *scene, latent_size))
