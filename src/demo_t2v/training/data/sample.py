"""One sample of the denoiser's training."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

import numpy as np
from torch import Tensor

from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.training.data.features import FeatureExtractor


def sample_seed(seed: int, number: int) -> int:
    """The seed of one training sample, from the run's seed and the sample's number."""
    return int(np.random.SeedSequence([seed, number]).generate_state(1, np.uint64)[0] >> 1)


@dataclass(frozen=True)
class Sample:
    """The features of one clip; floating-point tensors are float32."""

    latents: Tensor | None
    """(C, F, h, w), scaled; None where the step encodes `frames`."""
    caption: str
    tokens: Tensor
    """(L,) the caption's token ids, int64."""
    content: Tensor | None
    """(L, D) the content encoder's states; None where they are not cached."""
    flow: Tensor | None
    """(F-1, 2, h, w) optical flow from each frame to the next, in pixels of its own size; None
    where no loss needs it."""
    image: Tensor | None
    """(D,) CLIP's embedding of the middle frame; None where no loss needs it."""
    frames: Tensor | None = None
    """uint8 (F, H, W, 3), instead of `latents`."""
    motions: Tensor | None = None
    """(F, L) token ids of what happens in each frame, int64; None where it is not known."""
    places: Tensor | None = None
    """(F,) index of each frame in its clip; None for a whole clip."""

    @classmethod
    def of(cls, caption: str, features: Mapping[str, Tensor]) -> Sample:
        """A sample from an extractor's features."""
        names = ("latents", "content", "flow", "image")
        floats = {name: features[name].float() if name in features else None for name in names}
        tokens, frames = features["tokens"].long(), features.get("frames")
        motions = features["motions"].long() if "motions" in features else None
        return cls(caption=caption, tokens=tokens, frames=frames, motions=motions, **floats)

    def at(self, places: Tensor) -> Sample:
        """The frames with these indices (F,), which are no neighbours: without optical flow."""
        return replace(
            self,
            latents=None if self.latents is None else self.latents[:, places],
            frames=None if self.frames is None else self.frames[places],
            motions=None if self.motions is None else self.motions[places],
            flow=None,
            places=places,
        )


class SampleSource(Protocol):
    """The samples of a run by their numbers, with a state for checkpoints."""

    @property
    def held_out(self) -> Sequence[Sample]:
        """The samples that are not trained on."""
        ...

    def sample(self, number: int) -> Sample:
        """Sample `number`, counted from the beginning of the run; the same one in every call."""
        ...

    def state_dict(self) -> dict[str, Any]:
        """The position of this process, as plain numbers and strings for JSON."""
        ...

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue from a state of a run with as many processes."""
        ...


def extract(extractor: FeatureExtractor, clip: CaptionedClip) -> Sample:
    """The sample of a clip."""
    return Sample.of(clip.caption, extractor(clip, list(extractor.features)))
