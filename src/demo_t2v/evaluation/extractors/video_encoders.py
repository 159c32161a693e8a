"""The feature extractors for FVD: I3D, from StyleGAN-V's TorchScript export, and VideoMAE."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from packaging.version import Version
from torch import nn
from torch.nn import functional as F

from demo_t2v.core.devices import resolve_device
from demo_t2v.core.errors import EvaluationError, MissingTensorsError, ModelError
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.messages import silence_library_logs
from demo_t2v.core.precision import disable_tf32
from demo_t2v.evaluation.errors import MissingWeightsError, convert_read_errors
from demo_t2v.evaluation.extractors.base import Features, VideoFeatureExtractor
from demo_t2v.evaluation.frame_stream import ClipFrames
from demo_t2v.loaders.components import load_component
from demo_t2v.loaders.fingerprint import hash_file
from demo_t2v.loaders.mapped_weights import watch_component
from demo_t2v.loaders.readers import read_json_object
from demo_t2v.loaders.sources import find_file
from demo_t2v.loaders.weight_variants import list_component_weight_files
from demo_t2v.weights.resolve import resolve_component

I3D_FILE: Final = "i3d_torchscript.pt"
I3D_WEIGHTS: Final = (
    f"StyleGAN-V's {I3D_FILE} (https://www.dropbox.com/s/ge9e5ujwgetktms/i3d_torchscript.pt)"
)
"""Name and source of the weights, for use in error messages."""
VIDEOMAE_WEIGHTS: Final = (
    "a VideoMAE model in Transformers format, such as MCG-NJU/videomae-base-finetuned-ssv2 "
    "(https://huggingface.co/MCG-NJU; VideoMAE has a non-commercial license)"
)
"""Description and source of the weights, for use in error messages."""
IMAGENET: Final = {"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225]}
"""Default normalization for models without a preprocessor config."""
_MIN_TRANSFORMERS: Final = "5.18"
"""The first 5.x release that reads the `q_bias` and `v_bias` tensors of the official weights."""


class I3D(VideoFeatureExtractor):
    """Extracts the 400 Kinetics-400 logits of a video with I3D (arXiv 1705.07750).

    The TorchScript model resizes the frames itself and is equivalent to the TensorFlow model of the
    original FVD (arXiv 1812.01717; StyleGAN-V, arXiv 2112.14683). Loading a TorchScript file
    executes the code that it contains.
    """

    name = "I3D"
    preprocessing: Mapping[str, Any] = {
        "resize": "224x224 inside the TorchScript file",
        "range": "[-1, 1]",
    }
    published_sha256 = "bec6519f"

    def __init__(
        self, source: str | Path | None, feature_cache: Path | None = None, device: str = "auto"
    ) -> None:
        """Load the model from a file, folder or Hub repository onto `device`.

        Raises MissingWeightsError if `source` is None, or EvaluationError if the file is not a
        TorchScript model.
        """
        if source is None:
            raise MissingWeightsError(
                f"This metric requires I3D weights. Download {I3D_WEIGHTS} and pass its path with "
                "--i3d.",
                missing_option="--i3d",
            )
        self._file = file = find_file(source, "TorchScript file", [I3D_FILE], error=EvaluationError)
        self._device = resolve_device(device, "auto")[0]
        # torch 2.16 no longer exports this function, but the reference weights are TorchScript.
        from torch.jit._serialization import load

        with convert_read_errors(file), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "`torch.jit.load` is")
            self.sha256 = hash_path(file)
            try:
                network = load(file, map_location=self._device)  # type: ignore[no-untyped-call]
            except (RuntimeError, ValueError):
                raise EvaluationError(
                    f"{file} is not a TorchScript file. Expected {I3D_WEIGHTS}."
                ) from None
        self._network = network.eval()
        super().__init__(feature_cache)

    def extract(self, frames: ClipFrames) -> Features:
        """Compute logits (1, 400) from frames (F, H, W, 3). Raises EvaluationError on failure."""
        video = torch.from_numpy(np.stack([*frames])).to(self._device)
        batch = video.movedim(-1, 0)[None].contiguous().float()  # the layout in StyleGAN-V
        try:
            with torch.no_grad(), disable_tf32():
                output = self._network(batch, rescale=True, resize=True, return_features=True)
            features: Features = output.reshape(1, -1).cpu().numpy()
        except (RuntimeError, AttributeError, torch.jit.Error) as error:
            problem = str(error).strip().rpartition("\n")[2]
            height, width = frames.shape[1:3]
            raise EvaluationError(
                f"The I3D model {self._file} failed on a video with {len(frames)} frames of "
                f"{width}x{height} pixels: {problem}"
            ) from None
        return features


class VideoMAE(VideoFeatureExtractor):
    """Extracts VideoMAE's pre-classifier features (1, D) (arXiv 2203.12602, 2404.12391).

    If the model has no classification head, the features are the mean of its last hidden states. As
    in CD-FVD, frames are resized to the model's resolution without cropping. Normalization follows
    preprocessor_config.json.
    """

    name = "VideoMAE"

    def __init__(
        self, source: str | Path | None, feature_cache: Path | None = None, device: str = "auto"
    ) -> None:
        """Load the model from a folder or Hub repository onto `device`.

        Raises MissingWeightsError if `source` is None, EvaluationError if `source` is not a
        VideoMAE model, ModelError if weights are missing, and ConnectionError if the Hub is
        unreachable.
        """
        if source is None:
            raise MissingWeightsError(
                f"This metric requires VideoMAE weights. Set --videomae to {VIDEOMAE_WEIGHTS}.",
                missing_option="--videomae",
            )
        try:
            folder = resolve_component(str(source), "videomae")
        except ModelError as error:
            raise EvaluationError(
                f"{str(error).rstrip('.')}. Expected {VIDEOMAE_WEIGHTS}."
            ) from None
        self._device = resolve_device(device, "auto")[0]
        mapped = watch_component(folder)
        self._network = _load_model(folder).to(self._device).eval()
        self._size = self._network.config.image_size
        self._normalization = _read_normalization(folder / "preprocessor_config.json")
        self.sha256 = " ".join(hash_file(file) for file in list_component_weight_files(folder))
        self._keep_watching(mapped, self._device)
        resize = f"{self._size}x{self._size}, bilinear, without antialiasing"
        self.preprocessing = {"resize": resize, **self._normalization}
        super().__init__(feature_cache)

    @property
    def notes(self) -> list[str]:
        return [
            "not comparable with published content-debiased FVD, which uses VideoMAE-v2 ViT-g "
            "without normalization"
        ]

    def extract(self, frames: ClipFrames) -> Features:
        """Compute features (1, D) from frames (F, H, W, 3). F must match the model's config."""
        length = self._network.config.num_frames
        if len(frames) != length:
            raise EvaluationError(
                f"VideoMAE requires {length} frames, but got {len(frames)}. Pass --frames "
                f"{length} together with --fps and --resolution."
            )
        pixels = torch.from_numpy(np.stack([*frames])).to(self._device).movedim(-1, 1)
        size = (self._size, self._size)
        pixels = F.interpolate(pixels.float() / 255, size, mode="bilinear", align_corners=False)
        mean, std = (pixels.new_tensor(v)[:, None, None] for v in self._normalization.values())
        with torch.no_grad(), disable_tf32():
            output = self._network(((pixels - mean) / std)[None])
        pooled = output.logits if "logits" in output else output.last_hidden_state.mean(dim=1)
        features: Features = pooled.cpu().numpy()
        return features


def _load_model(folder: Path) -> Any:
    """Load the model, replacing any classification head with the identity."""
    from transformers import VideoMAEForVideoClassification, VideoMAEModel

    architectures = read_json_object(folder / "config.json").get("architectures") or []
    has_classifier = "VideoMAEForVideoClassification" in architectures
    silence_library_logs()
    model_class = VideoMAEForVideoClassification if has_classifier else VideoMAEModel
    try:
        network = load_component(model_class, folder, dtype=torch.float32)
    except MissingTensorsError as error:
        installed = version("transformers")
        lacks_biases = any(name.endswith("query.bias") for name in error.names)
        if not lacks_biases or Version(installed) >= Version(_MIN_TRANSFORMERS):
            raise
        raise ModelError(
            f"transformers {installed} cannot load the attention biases of the VideoMAE model in "
            f'{folder}. Run `pip install "transformers>={_MIN_TRANSFORMERS}"`.'
        ) from None
    if has_classifier:
        network.classifier = nn.Identity()
    return network


def _read_normalization(file: Path) -> dict[str, list[float]]:
    """Read the per-channel mean and standard deviation for colors in [0, 1]."""
    if not file.exists():
        return IMAGENET
    settings = read_json_object(file)
    if not settings.get("do_normalize", True):
        return {"image_mean": [0.0, 0.0, 0.0], "image_std": [1.0, 1.0, 1.0]}
    return {name: list(settings.get(name, value)) for name, value in IMAGENET.items()}
