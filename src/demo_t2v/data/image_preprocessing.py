"""Image preprocessing for the CLIP image encoder.

We avoid transformers' `CLIPImageProcessor` for two reasons. Its default implementation requires
torchvision, and its resized images differ from ours by one gray level in up to 1% of the pixel
values, which would change cached embeddings.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from torch import Tensor
from torch.nn import functional as F

from demo_t2v.core.errors import UserError
from demo_t2v.core.text_files import read_json

_PRETRAINED_VOCAB_SIZE: Final = 49408
"""The number of tokens of OpenAI's and OpenCLIP's models. The `clip` task trains its tokenizer."""


@dataclass(frozen=True)
class ImagePreprocessing:
    """Resizes images to `size`, center-crops them to `crop_size`, and normalizes them."""

    size: int
    crop_size: int
    mean: Sequence[float]
    std: Sequence[float]

    @classmethod
    def read(cls, folder: Path, side: int) -> ImagePreprocessing:
        """Load the folder's `preprocessor_config.json`, whose size defaults to `side`.

        Raises UserError if a pretrained model lacks the file, or if its size is not square.
        """
        file = folder / "preprocessor_config.json"
        if not file.exists():
            if _is_trained_here(folder):  # release 0.1 did not write the file
                return cls.from_resolution(side)
            raise UserError(
                f"{file} is missing, so the image normalization is unknown. Copy the file from "
                "the CLIP model's repository."
            )
        saved = json.loads(file.read_text(encoding="utf-8"))
        size = _parse_size(saved.get("size", side), file)
        crop_size = _parse_size(saved["crop_size"], file) if saved.get("crop_size") else size
        return cls(size, crop_size, tuple(saved["image_mean"]), tuple(saved["image_std"]))

    @classmethod
    def from_resolution(cls, side: int) -> ImagePreprocessing:
        """Create a transform that resizes to `side` pixels and scales values to [-1, 1]."""
        return cls(side, side, (0.5,) * 3, (0.5,) * 3)

    def save(self, folder: Path) -> None:
        """Write `preprocessor_config.json` to the folder in the transformers format."""
        content = {
            "image_processor_type": "CLIPImageProcessor",
            "size": {"shortest_edge": self.size},
            "crop_size": {"height": self.crop_size, "width": self.crop_size},
            "resample": 3,  # bicubic
            "image_mean": self.mean,
            "image_std": self.std,
        }
        file = folder / "preprocessor_config.json"
        file.write_text(json.dumps(content, indent=2), encoding="utf-8")

    def __call__(self, images: Tensor) -> Tensor:
        """Convert uint8 CPU images (N, 3, H, W) to float32 (N, 3, crop_size, crop_size).

        Non-square images are center-cropped first.
        """
        height, width = images.shape[2:]
        side, size = min(height, width), (self.size, self.size)
        top, left = (height - side) // 2, (width - side) // 2
        images = images[..., top : top + side, left : left + side]
        if images.shape[2:] != size:
            images = F.interpolate(images, size, mode="bicubic", antialias=True)
        edge = (self.size - self.crop_size) // 2
        pixels = images[..., edge : edge + self.crop_size, edge : edge + self.crop_size] / 255
        mean, std = (pixels.new_tensor(v)[:, None, None] for v in (self.mean, self.std))
        return (pixels - mean) / std


def _is_trained_here(folder: Path) -> bool:
    """Return True if the CLIP model in `folder` is the output of the `clip` task."""
    if not (folder.parent / "content_encoder").is_dir():
        return False
    text_config = read_json(folder / "config.json").get("text_config", {})
    return bool(text_config.get("vocab_size", _PRETRAINED_VOCAB_SIZE) != _PRETRAINED_VOCAB_SIZE)


def _parse_size(size: Any, file: Path) -> int:
    """Parse a square size from a transformers config, given as an integer or a dict."""
    sides = size if isinstance(size, dict) else {"height": size}
    found = [side for name, side in sides.items() if name in ("shortest_edge", "height", "width")]
    if not found or not isinstance(found[0], int) or found != found[:1] * len(found):
        raise UserError(
            f"{file}: The image size must be a single integer, such as 224, or have equal height "
            f"and width, but got {size}."
        )
    return found[0]
