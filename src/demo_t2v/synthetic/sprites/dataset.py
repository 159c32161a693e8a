"""The `SyntheticDataset` implementation for `sprites`."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import Any, Final

import numpy as np

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.synthetic.dataset import DistillationPair, SyntheticDataset
from demo_t2v.synthetic.sprites.captions import parse_motion_phrase
from demo_t2v.synthetic.sprites.clips import SpriteClips
from demo_t2v.synthetic.sprites.renderer import MOTIONS, OBJECTS, SHEET, render_clip
from demo_t2v.synthetic.sprites.sampling import SpriteClip, sample_sprite_clip, sample_static_clip

_TRAVELING_MOTIONS: Final = (
    *("left", "right", "up", "down", "up-left", "up-right", "down-left", "down-right"),
    "falls",
)
"""Motions in which the object travels across the frame."""


class SyntheticSpritesDataset(SyntheticDataset):
    """A dataset of 32 emoji objects that perform 18 rigid motions on 5 gradient backgrounds."""

    name = "sprites"
    characters = OBJECTS
    actions = tuple(MOTIONS)

    def sample_clip(
        self,
        rng: np.random.Generator,
        resolution: int,
        frames: int = 16,
        *,
        still: bool = False,
        alone: bool = False,  # noqa: ARG002
    ) -> SpriteClip:
        return sample_sprite_clip(rng, resolution, frames, still=still)

    def sample_frame_pair(
        self, rng: np.random.Generator, resolution: int, target_size: int
    ) -> DistillationPair:
        clip = sample_static_clip(rng, resolution)
        small = render_clip(clip.thing, clip.background, clip.truth, target_size)
        center = clip.truth.x[0], clip.truth.y[0]
        return DistillationPair(
            clip.frames[0], small[0], clip.render_background(resolution), center
        )

    def create_clip_source(
        self, count: int, *, seed: int, resolution: int, frames: int, **options: Any
    ) -> SpriteClips:
        return SpriteClips(count, seed=seed, resolution=resolution, frames=frames, **options)

    def build_vocabulary(self, characters: Collection[str] = ()) -> Vocabulary:  # noqa: ARG002
        """Return the built-in model's vocabulary.

        `characters` is ignored, because models are always trained on all objects of this dataset.
        """
        vocabulary = Vocabulary.read(SHEET.parent / "model")
        assert vocabulary is not None
        return vocabulary

    def get_common_words(self) -> Collection[str]:
        return self.build_vocabulary().words

    def extract_motion_phrase(self, caption: str) -> str | None:
        try:
            return parse_motion_phrase(caption)
        except ValueError:
            return None

    def moves_in_place(self, prompt: str) -> bool:
        return _mentions_motion(
            prompt, MOTIONS.keys() - _TRAVELING_MOTIONS
        ) and not _mentions_motion(prompt, _TRAVELING_MOTIONS)


def _mentions_motion(prompt: str, motions: Iterable[str]) -> bool:
    pattern = "|".join(re.escape(phrase) for motion in motions for phrase in MOTIONS[motion])
    return re.search(rf"\b({pattern})\b", prompt, re.IGNORECASE) is not None


DATASET: Final = SyntheticSpritesDataset()
