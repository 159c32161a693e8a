"""The training sample type of the denoiser."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

import numpy as np
from torch import Tensor

from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.training.data.features import FeatureExtractor


def sample_seed(seed: int, number: int) -> int:
    """Derive the seed of one sample from the run's seed and the sample index."""
    return int(np.random.SeedSequence([seed, number]).generate_state(1, np.uint64)[0] >> 1)


@dataclass(frozen=True)
class Sample:
    """The features of one clip. Floating-point tensors are float32."""

    latents: Tensor | None
    """Scaled latents (C, F, h, w), or None if `frames` are encoded in the training step."""
    caption: str
    tokens: Tensor
    """Token ids (L,) of the caption, int64."""
    content: Tensor | None
    """Content embeddings (L, D), or None if they are not cached."""
    flow: Tensor | None
    """Optical flow (F-1, 2, h, w) between consecutive frames, in pixels at resolution (h, w). None
    if no loss needs it."""
    image: Tensor | None
    """CLIP embedding (D,) of the middle frame, or None if no loss needs it."""
    frames: Tensor | None = None
    """Raw frames, uint8 (F, H, W, 3). Set instead of `latents`."""
    motions: Tensor | None = None
    """Token ids (F, L) of each frame's motion prompt, int64, or None if unavailable."""
    places: Tensor | None = None
    """Index (F,) of each frame in the original clip, or None if the clip is complete."""

    @classmethod
    def of(cls, caption: str, features: Mapping[str, Tensor]) -> Sample:
        """Build a sample from the output of a `FeatureExtractor`."""
        names = ("latents", "content", "flow", "image")
        floats = {name: features[name].float() if name in features else None for name in names}
        tokens, frames = features["tokens"].long(), features.get("frames")
        motions = features["motions"].long() if "motions" in features else None
        return cls(caption=caption, tokens=tokens, frames=frames, motions=motions, **floats)

    def at(self, places: Tensor) -> Sample:
        """Select the frames at indices `places` (F,). Flow is dropped, as they are not consecutive."""
        return replace(
            self,
            latents=None if self.latents is None else self.latents[:, places],
            frames=None if self.frames is None else self.frames[places],
            motions=None if self.motions is None else self.motions[places],
            flow=None,
            places=places,
        )


class SampleSource(Protocol):
    """Provides samples by index, with a state that can be saved in checkpoints."""

    @property
    def held_out(self) -> Sequence[Sample]:
        """The validation samples, which are excluded from training."""
        ...

    def sample(self, number: int) -> Sample:
        """Return sample `number`, counted from the start of the run. The result is deterministic."""
        ...

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's position as a JSON-serializable dict."""
        ...

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore a position that was saved with the same number of processes."""
        ...


def extract(extractor: FeatureExtractor, clip: CaptionedClip) -> Sample:
    """Compute all features of a clip and return them as a sample."""
    return Sample.of(clip.caption, extractor(clip, list(extractor.features)))
