"""The InceptionV3 feature extractor from torch-fidelity, for FID, KID and Inception Score."""

from __future__ import annotations

import pickle
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray

from demo_t2v.core.devices import resolve_device
from demo_t2v.core.errors import EvaluationError
from demo_t2v.core.extras import get_install_command
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.precision import disable_tf32
from demo_t2v.core.weight_files import check_legacy_format
from demo_t2v.evaluation.errors import MissingWeightsError, convert_read_errors
from demo_t2v.evaluation.extractors.base import Features, VideoFeatureExtractor
from demo_t2v.evaluation.frame_stream import ClipFrames, iter_batches

WEIGHTS: Final = (
    "torch-fidelity's weights-inception-2015-12-05-6726825d.pth "
    "(https://github.com/toshas/torch-fidelity/releases/tag/v0.2.0)"
)
"""Name and source of the weights, for use in error messages."""
SHA256: Final = "6726825d0af5f729cebd5821db510b11b1cfad8faad88a03f1befd49fb9129b2"
"""Hash of the official file, whose old format torch 2.16 refuses with `weights_only=True`."""
BATCH: Final = 32
"""Frames per forward pass."""


class InceptionV3(VideoFeatureExtractor):
    """Extracts InceptionV3's 2,048 pooled features for each frame (arXiv 1512.00567, 1706.08500).

    torch-fidelity reproduces the weights and resizing of the TensorFlow model used for published
    results.
    """

    name = "InceptionV3"
    preprocessing: Mapping[str, Any] = {
        "resize": "299x299, bilinear as TensorFlow 1, without antialiasing",
        "range": "[-1, 1)",
    }
    published_sha256 = SHA256[:8]

    def __init__(
        self,
        weights: Path | None,
        feature_cache: Path | None = None,
        max_frames: int | None = None,
        device: str = "auto",
    ) -> None:
        """Load the weights onto `device`.

        Raises MissingWeightsError if `weights` is None, or EvaluationError if the file is invalid
        or torch-fidelity is not installed.
        """
        if weights is None:
            raise MissingWeightsError(
                f"This metric requires InceptionV3 weights. Download {WEIGHTS} and pass its path "
                "with --inception.",
                missing_option="--inception",
            )
        with convert_read_errors(weights):
            self.sha256 = hash_path(weights)
        if self.sha256 != SHA256:
            _check_weights(weights)
        self._device = resolve_device(device, "auto")[0]
        try:
            network = _import_inception_class()(
                "inception-v3-compat", ["2048"], feature_extractor_weights_path=str(weights)
            )
        except RuntimeError:
            raise EvaluationError(
                f"{weights} does not contain InceptionV3 weights. Expected {WEIGHTS}."
            ) from None
        self._network = network.to(self._device)
        super().__init__(feature_cache, max_frames)
        self.variant = ""  # result files store these metrics without a suffix

    def extract(self, frames: ClipFrames) -> Features:
        """Compute features (F, 2048) from frames (F, H, W, 3)."""
        images = (torch.from_numpy(part).movedim(-1, 1) for part in iter_batches(frames, BATCH))
        with torch.no_grad(), disable_tf32():
            batches = [self._network(batch.to(self._device))[0].cpu() for batch in images]
        features: Features = torch.cat(batches).numpy()
        return features

    def compute_logits(self, features: NDArray[np.float64]) -> NDArray[np.float64]:
        """Project features (N, 2048) to logits (N, 1008), without the bias term.

        The Inception Score is computed from these bias-free logits.
        """
        weight = self._network.fc.weight.detach().cpu().double().numpy()
        logits: NDArray[np.float64] = features @ weight.T
        return logits


def _import_inception_class() -> Any:
    """Import torch-fidelity's InceptionV3 class. Raises EvaluationError on failure."""
    try:
        from torch_fidelity.feature_extractor_inceptionv3 import FeatureExtractorInceptionV3
    except (ImportError, RuntimeError) as error:  # RuntimeError: torchvision/torch mismatch
        problem = str(error).strip().partition("\n")[0]
        raise EvaluationError(
            f"--inception requires torch-fidelity, which could not be imported ({problem}). "
            f"Install it with: {get_install_command('evaluation')}"
        ) from None
    return FeatureExtractorInceptionV3


def _check_weights(file: Path) -> None:
    """Raise EvaluationError unless the file contains only tensors.

    This check is needed because torch-fidelity unpickles the file, which would execute any code in
    it. The check does not memory-map the file, because files saved by torch < 1.6 do not support
    mmap.
    """
    with convert_read_errors(file):
        try:
            state = torch.load(file, map_location="cpu", weights_only=True)
        except (RuntimeError, pickle.UnpicklingError, EOFError, ValueError) as error:
            check_legacy_format(file, error, EvaluationError)
            state = None
    if not isinstance(state, dict):
        raise EvaluationError(f"{file} is not a PyTorch weights file. Expected {WEIGHTS}.")
