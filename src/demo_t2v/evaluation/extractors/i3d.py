"""The I3D feature extractor for FVD, using StyleGAN-V's TorchScript export."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch

from demo_t2v.core.atomic_io import hash_path
from demo_t2v.core.devices import resolve_device
from demo_t2v.core.errors import EvaluationError
from demo_t2v.evaluation.errors import MissingWeightsError, convert_read_errors
from demo_t2v.evaluation.extractors.base import Features, VideoFeatureExtractor
from demo_t2v.evaluation.frame_stream import ClipFrames
from demo_t2v.weights.sources import find_file

FILE: Final = "i3d_torchscript.pt"
WEIGHTS: Final = (
    f"StyleGAN-V's {FILE} (https://www.dropbox.com/s/ge9e5ujwgetktms/i3d_torchscript.pt)"
)
"""Name and source of the weights, for use in error messages."""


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
    published = "bec6519f"

    def __init__(
        self, source: str | Path | None, feature_cache: Path | None = None, device: str = "auto"
    ) -> None:
        """Load the model from a file, folder or Hub repository onto `device`.

        Raises MissingWeightsError if `source` is None, or EvaluationError if the file is not a
        TorchScript model.
        """
        if source is None:
            raise MissingWeightsError(
                f"This metric requires I3D weights. Download {WEIGHTS} and pass its path with "
                "--i3d.",
                missing_option="--i3d",
            )
        self._file = file = find_file(source, "TorchScript file", [FILE], error=EvaluationError)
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
                    f"{file} is not a TorchScript file. Expected {WEIGHTS}."
                ) from None
        self._network = network.eval()
        super().__init__(feature_cache)

    def extract(self, frames: ClipFrames) -> Features:
        """Compute logits (1, 400) from frames (F, H, W, 3). Raises EvaluationError on failure."""
        video = torch.from_numpy(np.stack([*frames])).to(self._device)
        batch = video.movedim(-1, 0)[None].contiguous().float()  # the layout in StyleGAN-V
        try:
            with torch.no_grad():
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
