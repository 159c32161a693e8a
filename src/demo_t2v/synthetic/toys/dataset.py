"""The `SyntheticDataset` implementation for `toys`."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Any, Final

import numpy as np

from demo_t2v.conditioning.vocabulary import Vocabulary, tokenize
from demo_t2v.synthetic.dataset import DistillationPair, SyntheticDataset
from demo_t2v.synthetic.toys import captions
from demo_t2v.synthetic.toys.clips import ToyClips
from demo_t2v.synthetic.toys.latents import CHANNELS, compute_latents
from demo_t2v.synthetic.toys.renderer import CHARACTERS
from demo_t2v.synthetic.toys.sampling import ToyClip, sample_toy_clip


class SyntheticToysDataset(SyntheticDataset):
    """A dataset of 24 animated characters in 12 scenes, with up to three actions per clip."""

    name = "toys"
    characters = tuple(CHARACTERS)
    actions = tuple(
        dict.fromkeys(action for spec in CHARACTERS.values() for action in spec.actions)
    )
    latent_channels = CHANNELS
    has_detailed_scenes = True

    def sample_clip(
        self,
        rng: np.random.Generator,
        resolution: int,
        frames: int = 16,
        *,
        still: bool = False,
        alone: bool = False,
    ) -> ToyClip:
        return sample_toy_clip(rng, resolution, frames, still=still, alone=alone)

    def sample_frame_pair(
        self, rng: np.random.Generator, resolution: int, target_size: int
    ) -> DistillationPair:
        clip = sample_toy_clip(rng, resolution, still=True)
        latents = compute_latents(clip.truth, clip.scene, clip.night, resolution, target_size)
        center = clip.truth.x[0], clip.truth.y[0]
        return DistillationPair(
            clip.frames[0], latents[:, 0], clip.render_background(resolution), center
        )

    def create_clip_source(
        self, count: int, *, seed: int, resolution: int, frames: int, **options: Any
    ) -> ToyClips:
        return ToyClips(count, seed, resolution, frames, **options)

    def build_vocabulary(self, characters: Collection[str] = ()) -> Vocabulary:
        names = [name for name in CHARACTERS if not characters or name in characters]
        vocabulary = Vocabulary.from_captions(captions.iter_phrases(names))
        assert vocabulary is not None
        return replace(
            vocabulary,
            prompts=[*captions.list_canonical_captions(names)],
            similar=captions.build_synonyms(),
            note=f"This model knows {len(names)} animated characters. For arbitrary prompts, use "
            "--model Ryan-PR/DEMO, which needs a GPU and a download of several GB.",
            parts=captions.list_caption_parts(names),
        )

    def get_common_words(self) -> Collection[str]:
        return {word for phrase in captions.iter_phrases(()) for word in tokenize(phrase)}


DATASET: Final = SyntheticToysDataset()
