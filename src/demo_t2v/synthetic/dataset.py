"""The synthetic dataset interface, and functions to look up a dataset by name or model folder.

To add a dataset, add its name to `DatasetName` and create `synthetic/<name>/dataset.py` with a
`SyntheticDataset` instance called `DATASET`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Protocol

import numpy as np
from numpy.typing import NDArray

from demo_t2v.conditioning.vocabulary import Vocabulary
from demo_t2v.core.base_paths import find_base_path
from demo_t2v.core.errors import UserError
from demo_t2v.core.run_folder import MODEL_INDEX
from demo_t2v.core.text_files import read_json
from demo_t2v.data.clips.source import ClipSource
from demo_t2v.synthetic import DATASET_NAMES, DatasetName

_MIN_WORD_COVERAGE: Final = 0.8
"""Minimum fraction of a dataset's words that must appear in a model's vocabulary.

A model that meets this threshold is assumed to have been trained on the dataset.
"""
_MAX_TOKENIZER_SIZE: Final = 10_000
"""Largest tokenizer size that can be used to identify a model's training dataset.

Larger tokenizers are assumed to be general-purpose.
"""


class Positions(Protocol):
    """The character's position in each frame, as arrays (F,) in fractions of the frame size."""

    @property
    def x(self) -> NDArray[np.float64]: ...

    @property
    def y(self) -> NDArray[np.float64]: ...


class SyntheticClip(Protocol):
    """A rendered clip with its caption and ground-truth positions."""

    @property
    def frames(self) -> NDArray[np.uint8]:
        """RGB frames, (F, H, W, 3)."""

    @property
    def caption(self) -> str: ...

    @property
    def motions(self) -> tuple[tuple[int, str], ...]:
        """Motion prompts as (first frame, text) pairs."""

    @property
    def truth(self) -> Positions: ...

    def render_background(self, resolution: int) -> NDArray[np.float32]:
        """Render the clip's scene without the character: (H, W, 3) in [0, 255]."""


@dataclass(frozen=True)
class DistillationPair:
    """A frame and its target for VAE distillation."""

    frame: NDArray[np.uint8]
    """The input frame, of shape (H, W, 3)."""
    taught: NDArray[np.uint8] | NDArray[np.float32]
    """The distillation target.

    The target is either a smaller frame (h, w, 3) for the teacher VAE to encode, or precomputed
    latents (C, h, w).
    """
    background: NDArray[np.float32]
    """The frame without the character, (H, W, 3) in [0, 255]."""
    place: tuple[float, float]
    """Center (x, y) of the character, as fractions of the frame size."""


class SyntheticDataset(ABC):
    """Interface for a procedurally rendered dataset.

    A dataset provides clips, motion prompts, a vocabulary and, optionally, precomputed latents.

    Released weights and feature caches depend on the exact sequence of random numbers that each
    dataset draws.
    """

    name: DatasetName
    characters: tuple[str, ...]
    actions: tuple[str, ...]
    latent_channels: int | None = None
    """Number of channels of the precomputed latents, or None if the dataset has none."""
    has_detailed_scenes: bool = False
    """True if the scenes are detailed enough to dominate a pixel loss.

    Use `sample_clip(alone=True)` to render clips without the scene.
    """

    @abstractmethod
    def sample_clip(
        self,
        rng: np.random.Generator,
        resolution: int,
        frames: int = 16,
        *,
        still: bool = False,
        alone: bool = False,
    ) -> SyntheticClip:
        """Sample a training clip.

        Args:
            rng: Source of all randomness.
            resolution: Height and width in pixels.
            frames: Number of frames.
            still: Return one random frame of a 16-frame clip, with the caption of that clip.
            alone: Render the character on a gray background instead of in a scene. Applies only
                if `has_detailed_scenes` is True.
        """

    @abstractmethod
    def sample_frame_pair(
        self, rng: np.random.Generator, resolution: int, target_size: int
    ) -> DistillationPair:
        """Sample a frame and its distillation target, whose height and width are `target_size`."""

    @abstractmethod
    def create_clip_source(
        self, count: int, *, seed: int, resolution: int, frames: int, **options: Any
    ) -> ClipSource:
        """Return a source of `count` clips that are rendered on demand.

        `options` are the dataset-specific fields of `SpriteClips` or `ToyClips`.
        """

    @abstractmethod
    def build_vocabulary(self, characters: Collection[str] = ()) -> Vocabulary:
        """Return the vocabulary of a model trained on `characters` (default: all of them)."""

    @abstractmethod
    def get_common_words(self) -> Collection[str]:
        """Return the words that every model trained on this dataset knows."""

    def extract_motion_phrase(self, caption: str) -> str | None:  # noqa: ARG002
        """Return the part of a caption that describes the motion, or None if it cannot be parsed.

        Datasets whose clip sources provide motion prompts do not need to implement this method.
        """
        return None

    def moves_in_place(self, prompt: str) -> bool:  # noqa: ARG002
        """Return True if the prompt is known to describe only motion in place, such as spinning."""
        return False


def get_dataset(name: str) -> SyntheticDataset:
    """Return the synthetic dataset called `name`.

    Raises:
        UserError: If there is no such dataset.
    """
    if name not in DATASET_NAMES:
        raise UserError(
            f"Unknown synthetic dataset {name!r}. Choose one of: {', '.join(DATASET_NAMES)}."
        )
    dataset: SyntheticDataset = import_module(f"demo_t2v.synthetic.{name}.dataset").DATASET
    return dataset


def find_model_dataset(folder: Path) -> SyntheticDataset | None:
    """Return the synthetic dataset that the model in `folder`, or its base model, was trained on.

    Model folders do not record their dataset, so the dataset is inferred from the model's
    vocabulary. `vocabulary.json` is checked first. The fallback is the tokenizer, which is trained
    on the dataset's captions and inherited by every fine-tune.

    Returns:
        The dataset, or None if the model was not trained on a synthetic dataset (for example, the
        official weights or Wan).

    Raises:
        VocabularyError: If `vocabulary.json` is corrupt.
    """
    if base := _read_json_object(folder / MODEL_INDEX).get("base_model"):
        folder = find_base_path(folder, str(base))
    vocabulary = Vocabulary.read(folder)
    dataset = _find_dataset_by_words(vocabulary.words) if vocabulary else None
    return dataset or _find_dataset_by_words(_read_tokenizer_words(folder / "tokenizer"))


def extract_motion_phrase(caption: str) -> str | None:
    """Return the motion phrase of a caption from any synthetic dataset, or None if there is none.

    The phrase is empty for a synthetic caption that names no motion.
    """
    phrases = (get_dataset(name).extract_motion_phrase(caption) for name in DATASET_NAMES)
    return next((phrase for phrase in phrases if phrase is not None), None)


def _find_dataset_by_words(words: Sequence[str]) -> SyntheticDataset | None:
    """Return the dataset whose vocabulary best matches `words`, or None if none matches well."""
    if not words:
        return None
    known = set(words)

    def coverage(dataset: SyntheticDataset) -> float:
        common = dataset.get_common_words()
        return len(known.intersection(common)) / len(common)

    best = max(map(get_dataset, DATASET_NAMES), key=coverage)
    return best if coverage(best) >= _MIN_WORD_COVERAGE else None


def _read_tokenizer_words(folder: Path) -> list[str]:
    """Return the whole-word tokens of a small CLIP tokenizer.

    Returns an empty list if the folder's tokenizer is large or is not a CLIP tokenizer.
    """
    model = _read_json_object(folder / "tokenizer.json").get("model")
    tokens = (
        model.get("vocab") if isinstance(model, dict) else _read_json_object(folder / "vocab.json")
    )
    if not isinstance(tokens, dict) or len(tokens) > _MAX_TOKENIZER_SIZE:
        return []
    return [token.removesuffix("</w>") for token in tokens if token.endswith("</w>")]


def _read_json_object(file: Path) -> dict[str, Any]:
    """Read a JSON object, or return an empty dict if the file cannot be read.

    Errors are ignored here because the model loader reports them later.
    """
    try:
        content = read_json(file)
    except UserError:
        return {}
    return content if isinstance(content, dict) else {}
