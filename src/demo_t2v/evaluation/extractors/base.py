"""Base classes for the feature extractors used by metrics, and the metric cache."""

from __future__ import annotations

import hashlib
import json
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.devices import resolve_device
from demo_t2v.core.errors import (
    ConfigError,
    EvaluationError,
    ModelError,
    UserError,
    summarize_error,
)
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.messages import silence_library_logs, warn_once
from demo_t2v.core.path_checks import describe_os_error, make_folder
from demo_t2v.core.precision import disable_tf32
from demo_t2v.data.clips.whole_clips import get_evenly_spaced_indices
from demo_t2v.evaluation.errors import MissingWeightsError, prefix_errors
from demo_t2v.evaluation.frame_stream import ClipFrames, iter_batches
from demo_t2v.evaluation.videos import VideoClip
from demo_t2v.loaders.components import load_component
from demo_t2v.loaders.fingerprint import hash_file
from demo_t2v.loaders.mapped_weights import MappedWeights, watch_component
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.sources import is_hub_id
from demo_t2v.loaders.weight_variants import list_component_weight_files
from demo_t2v.weights.resolve import resolve_component

Features = NDArray[np.float32]
"""Feature vectors (N, D), either one per frame or one for the whole video."""
BATCH: Final = 16
"""Frames per forward pass."""


class VideoFeatureExtractor(ABC):
    """Base class for models that extract features from video frames.

    Subclasses must set the class attributes before calling `__init__`.
    """

    name: str
    """Name recorded in the results."""
    sha256: str
    """Hash of the weights."""
    preprocessing: Mapping[str, Any]
    """JSON-serializable description of the frame preprocessing."""
    published_sha256: str = ""
    """SHA-256 prefix of the weights used in published results, or "" to accept any weights."""
    _cache_is_optional = False
    """If True, an inaccessible cache causes a warning instead of an error."""
    _mapped: MappedWeights | None = None
    """Watches the weight files of a model on the CPU, which stay memory-mapped."""

    def __init__(self, feature_cache: Path | None = None, max_frames: int | None = None) -> None:
        """Set up the metric cache, which stores the features of each video.

        Args:
            feature_cache: Folder for cached features. If None, nothing is cached on disk.
            max_frames: Longer videos are subsampled to this many evenly spaced frames.

        Raises:
            UserError: If the cache folder cannot be created.
        """
        self.variant = self.name
        """Suffix added to a metric's name if several extractors can compute that metric."""
        self._max_frames = max_frames
        self._cache = None
        if feature_cache is not None:
            cache_key = json.dumps([self.name, self.sha256, self.preprocessing], sort_keys=True)
            self._cache = feature_cache / compute_short_hash(cache_key)
            with self._handle_cache_errors(self._cache):
                make_folder(self._cache)
        # Cache two entries, so that metrics can share both a clip's features and those of its
        # subsampled version.
        self.features = lru_cache(maxsize=2)(self._compute_features)

    @abstractmethod
    def extract(self, frames: ClipFrames) -> Features:
        """Compute features (N, D) from uint8 RGB frames (F, H, W, 3).

        Run the model inside `disable_tf32`, so that the features do not depend on the GPU. Raises
        EvaluationError if the model does not support the input.
        """

    @property
    def cache_key_settings(self) -> Mapping[str, Any]:
        """The JSON-serializable settings that affect the features."""
        return {
            "extractor": self.name,
            "sha256": self.sha256,
            **self.preprocessing,
            "frames of a video": self._max_frames or "all",
        }

    @property
    def notes(self) -> list[str]:
        """Caveats about the weights, to be shown with the results."""
        if self.sha256.startswith(self.published_sha256):
            return []
        name, published = self.name, self.published_sha256
        return [f"published results use different {name} weights (sha256 prefix {published})"]

    def _compute_features(self, clip: VideoClip) -> Features:
        """Compute a clip's features, prefixing any error with the clip's name."""
        frames = clip.stream
        if self._max_frames is not None and self._max_frames < len(frames):
            frames = frames[get_evenly_spaced_indices(len(frames), self._max_frames)]
        with prefix_errors(clip.name):
            if self._cache is None:
                return self._extract_and_check(frames)
            return self._extract_with_cache(frames)

    def _extract_and_check(self, frames: ClipFrames) -> Features:
        features = self.extract(frames)
        self._check_weights()
        return features

    def _keep_watching(self, mapped: MappedWeights, device: str) -> None:
        """Check weights that were just loaded and hashed, and keep checking those on the CPU."""
        mapped.check(was_loading=True)
        self._mapped = mapped if device == "cpu" else None

    def _check_weights(self) -> None:
        """Raise WeightsChangedError if the model may no longer have the weights of `sha256`."""
        if self._mapped:
            self._mapped.check()

    def _extract_with_cache(self, frames: ClipFrames) -> Features:
        """Return the frames' cached features, computing and caching them first if necessary.

        Cache entries are keyed by a hash of the frames. The cache lets interrupted evaluations
        resume and can be shared by several processes.
        """
        assert self._cache
        content = hashlib.sha256(f"{frames.shape} ".encode())
        for frame in frames:
            content.update(np.ascontiguousarray(frame).data)
        key = content.hexdigest()
        file = self._cache / key[:2] / f"{key}.npy"
        features: Features
        # A missing or corrupt entry is computed again.
        with self._handle_cache_errors(file), suppress(FileNotFoundError, ValueError, EOFError):
            features = np.load(file, allow_pickle=False)
            return features
        features = self._extract_and_check(frames)
        with self._handle_cache_errors(file):
            make_folder(file.parent)
            with atomic_write(file) as partial, partial.open("wb") as stream:
                np.save(stream, features)
        return features

    @contextmanager
    def _handle_cache_errors(self, file: Path) -> Iterator[None]:
        """Turn a failure to access `file` into a UserError, or a warning for an optional cache."""
        assert self._cache
        try:
            yield
        except (OSError, UserError) as error:
            if self._cache_is_optional:
                warn_once(
                    f"Cannot write to the metric cache {self._cache.parent}, so a rerun will "
                    f"compute the {self.name} scores again."
                )
            elif isinstance(error, OSError):
                reason = describe_os_error(error, file)
                raise EvaluationError(
                    f"Cannot access the metric cache file {file}: {reason}."
                ) from None
            else:
                raise


def extract_clip_features(clip: VideoClip, network: VideoFeatureExtractor) -> Features:
    """Return a clip's features (N, D). FID, KID and FVD use this as their per-video function."""
    return network.features(clip)


class ImageFeatureExtractor(VideoFeatureExtractor):
    """Base class for `transformers` image encoders.

    Frames are preprocessed with the image processor that was saved with the model.
    """

    option: str
    """CLI option that selects the model."""
    kinds: Mapping[str, str]
    """Names of the supported classes of transformers, keyed by the config's `model_type`."""
    example: str
    """Example Hub repository to suggest in error messages."""

    def __init__(
        self,
        source: str | None,
        feature_cache: Path | None = None,
        device: str = "auto",
        max_frames: int | None = None,
    ) -> None:
        """Load the model from a folder or Hub repository onto `device`.

        Raises MissingWeightsError if `source` is None, EvaluationError if the model is missing or
        incomplete, and ConnectionError if the Hub is unreachable.
        """
        if source is None:
            raise MissingWeightsError(
                f"This metric requires a pretrained model. Pass {self.option} with a model folder "
                f"or Hub repository, such as {self.example}.",
                missing_option=self.option,
            )
        silence_library_logs()
        import transformers  # slow, and the default metrics do not need it

        try:
            self.folder = resolve_component(source, *self.kinds)
            model_type = read_json_object(self.folder / "config.json")["model_type"]
            kind = getattr(transformers, self.kinds[model_type])
            mapped = watch_component(self.folder)
            self.model = load_component(kind, self.folder, dtype=torch.float32).eval()
            self.tokenizer = self.load_tokenizer()
            self._processor = transformers.AutoImageProcessor.from_pretrained(  # type: ignore[no-untyped-call]
                self.folder, backend="pil"
            )
        except ConnectionError as error:
            raise ConnectionError(f"{self.option} {error}") from None
        except ModelError as error:  # names the folder or repository
            raise EvaluationError(f"{self.option}: {error}") from None
        except (ConfigError, OSError, ValueError) as error:
            raise EvaluationError(f"{self.option} {source}: {summarize_error(error)}") from None
        self.model.to(resolve_device(device, "auto")[0])
        is_repository = is_hub_id(source)
        self.name = source if is_repository else self.folder.resolve().name
        self._hashes = {
            file.name: hash_file(file) for file in list_component_weight_files(self.folder)
        }
        self.sha256 = " ".join(self._hashes.values())
        self._keep_watching(mapped, self.model.device.type)
        self.preprocessing = self._describe_preprocessing()
        super().__init__(feature_cache, max_frames)

    def load_tokenizer(self) -> Any:
        """Load the tokenizer from `folder`, or return None if the model has no text encoder."""

    @abstractmethod
    def embed(self, pixels: Tensor) -> Tensor:
        """Compute embeddings (N, D) from preprocessed images (N, 3, H, W)."""

    @property
    def cache_key_settings(self) -> Mapping[str, Any]:
        return {self.option.removeprefix("--"): self.name, "sha256": self._hashes}

    def embed_frames(self, clip: VideoClip) -> Tensor:
        """Return the unit-norm embeddings (F, D) of a clip's frames."""
        return torch.from_numpy(self.features(clip))

    def extract(self, frames: ClipFrames) -> Features:
        """Compute unit-norm embeddings (F, D) from frames (F, H, W, 3)."""
        features: Features = F.normalize(self._embed_in_batches(frames), dim=-1).cpu().numpy()
        return features

    @torch.no_grad()
    @disable_tf32()
    def _embed_in_batches(self, frames: ClipFrames) -> Tensor:
        embeddings = []
        for batch in iter_batches(frames, BATCH):
            images = [Image.fromarray(frame) for frame in batch]
            embeddings.append(self.embed(self._preprocess(images).to(self.model.device)))
        return torch.cat(embeddings)

    def _preprocess(self, images: list[Image.Image]) -> Tensor:
        pixels: Tensor = self._processor(images, return_tensors="pt").pixel_values
        return pixels

    def _describe_preprocessing(self) -> Mapping[str, Any]:
        settings: Mapping[str, Any] = json.loads(self._processor.to_json_string())
        return settings
