"""What the networks of metrics share: features of a clip, their cache, models of transformers."""

from __future__ import annotations

import hashlib
import json
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor
from torch.nn import functional as F
from transformers import AutoImageProcessor

from demo_t2v.config import ConfigError
from demo_t2v.core.atomic_io import atomic_write, digest, make_folder, reason
from demo_t2v.core.devices import process_device
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.data.clips.whole_clips import Frames, spread_indices
from demo_t2v.evaluation.errors import EvaluationError, MissingWeightsError, prefix_errors
from demo_t2v.evaluation.videos import VideoClip
from demo_t2v.loaders.model_folder import ModelError, first_line, load_network, network_files
from demo_t2v.model_zoo.readers import read_object
from demo_t2v.model_zoo.resolve import HUB_ID, resolve_component

Features = NDArray[np.float32]
"""Feature vectors (N, D), one for each frame or one for the whole video."""
BATCH: Final = 16
"""Frames that are embedded at once."""


class FeatureNetwork(ABC):
    """A network that turns the frames of a video into features.

    Subclasses set their attributes, and then call `__init__`.
    """

    name: str
    """Its name in results."""
    sha256: str
    """The hash of its weights."""
    preprocessing: Mapping[str, Any]
    """What is done with the frames before the network, as JSON values."""
    published: str = ""
    """The first digits of `sha256` with which published figures are made; empty: any."""

    def __init__(self, feature_cache: Path | None = None, max_frames: int | None = None) -> None:
        """`feature_cache` is a folder that keeps features; None: they are computed anew.

        Of longer videos `max_frames` frames are taken, spread evenly from the first to the last.
        Raises UserError for a folder that cannot be made.
        """
        self.variant = self.name
        """What stands behind the names of its metrics, which several networks can compute."""
        self._max_frames = max_frames
        self._cache = None
        if feature_cache is not None:
            made_by = json.dumps([self.name, self.sha256, self.preprocessing], sort_keys=True)
            self._cache = feature_cache / hashlib.sha256(made_by.encode()).hexdigest()[:16]
            make_folder(self._cache)
        # Several metrics take the features of a clip, and those of each n-th frame of it.
        self.features = lru_cache(maxsize=2)(self._features)

    @abstractmethod
    def extract(self, frames: Frames) -> Features:
        """Frames uint8 RGB (F, H, W, 3) -> features (N, D).

        Raises EvaluationError for frames that the network does not take.
        """

    @property
    def depends_on(self) -> Mapping[str, Any]:
        """What the features depend on beside the videos, as JSON values."""
        return {
            "extractor": self.name,
            "sha256": self.sha256,
            **self.preprocessing,
            "frames of a video": self._max_frames or "all",
        }

    @property
    def notes(self) -> list[str]:
        """What a reader of its figures must know of the weights."""
        if self.sha256.startswith(self.published):
            return []
        name, published = self.name, self.published
        return [f"published figures have other weights of {name}, with sha256 {published}..."]

    def _features(self, clip: VideoClip) -> Features:
        """The features of a clip. Raises EvaluationError, which names it."""
        frames = clip.frames
        if self._max_frames is not None and self._max_frames < len(frames):
            frames = frames[spread_indices(len(frames), self._max_frames)]
        with prefix_errors(clip.name):
            return self.extract(frames) if self._cache is None else self._cached(frames)

    def _cached(self, frames: Frames) -> Features:
        """The features in the file of the frames' hash, which is written if it is not there.

        So a stopped evaluation resumes, and several processes can share a folder.
        """
        assert self._cache
        content = hashlib.sha256(f"{frames.shape} ".encode())
        content.update(np.ascontiguousarray(frames).data)
        key = content.hexdigest()
        file = self._cache / key[:2] / f"{key}.npy"
        features: Features
        try:
            with suppress(FileNotFoundError, ValueError, EOFError):  # none, or a damaged one
                features = np.load(file, allow_pickle=False)
                return features
            features = self.extract(frames)
            make_folder(file.parent)
            with atomic_write(file) as partial, partial.open("wb") as stream:
                np.save(stream, features)
        except OSError as error:
            raise EvaluationError(f"{file}: cannot be used ({reason(error, file)})") from None
        return features


def features(clip: VideoClip, network: FeatureNetwork) -> Features:
    """The features (N, D) of a clip, as the function of metrics that compare sets of videos."""
    return network.features(clip)


class ImageNetwork(FeatureNetwork):
    """A network of transformers that embeds single images, preprocessed as its files say."""

    option: str
    """The option that names it."""
    kinds: Mapping[str, Any]
    """Its classes by the `model_type` of their configuration."""
    example: str
    """A repository of the hub."""

    def __init__(self, source: str | None, feature_cache: Path | None = None) -> None:
        """Load a folder or a hub repository on the accelerator, or the CPU.

        Raises MissingWeightsError for None, EvaluationError for a name that leads to no complete
        model, ConnectionError when the hub cannot be reached.
        """
        if source is None:
            raise MissingWeightsError(
                f"needs weights: name a folder or a repository of the hub by {self.option} "
                f"({self.example})"
            )
        silence_library_logs()
        try:
            self.folder = resolve_component(source, *self.kinds)
            kind = self.kinds[read_object(self.folder / "config.json")["model_type"]]
            self.model = load_network(kind, self.folder, dtype=torch.float32).eval()
            self.tokenizer = self.load_tokenizer()
            self._processor = AutoImageProcessor.from_pretrained(  # type: ignore[no-untyped-call]
                self.folder, backend="pil"
            )
        except ConnectionError as error:
            raise ConnectionError(f"{self.option} {error}") from None
        except (ModelError, ConfigError, OSError, ValueError) as error:
            problem = first_line(error).removeprefix(f"{source}: ")
            raise EvaluationError(f"{self.option} {source}: {problem}") from None
        self.model.to(process_device())
        is_repository = HUB_ID.fullmatch(source) and not Path(source).exists()
        self.name = source if is_repository else self.folder.resolve().name
        self._hashes = {file.name: digest(file) for file in network_files(self.folder)}
        self.sha256 = " ".join(self._hashes.values())
        self.preprocessing = json.loads(self._processor.to_json_string())
        super().__init__(feature_cache)

    def load_tokenizer(self) -> Any:
        """The tokenizer in `folder`; None for a network that reads no texts."""

    @abstractmethod
    def embed(self, pixels: Tensor) -> Tensor:
        """Preprocessed images (N, 3, H, W) -> embeddings (N, D)."""

    @property
    def depends_on(self) -> Mapping[str, Any]:
        return {self.option.removeprefix("--"): self.name, "sha256": self._hashes}

    def frames(self, clip: VideoClip) -> Tensor:
        """The embeddings (F, D) of a clip's frames; their norms are 1."""
        return torch.from_numpy(self.features(clip))

    @torch.no_grad()
    def extract(self, frames: Frames) -> Features:
        """Frames (F, H, W, 3) -> embeddings (F, D); their norms are 1."""
        embeddings = []
        for start in range(0, len(frames), BATCH):
            pictures = [Image.fromarray(frame) for frame in frames[start : start + BATCH]]
            pixels = self._processor(pictures, return_tensors="pt").pixel_values
            embeddings.append(self.embed(pixels.to(self.model.device)))
        features: Features = F.normalize(torch.cat(embeddings), dim=-1).cpu().numpy()
        return features
