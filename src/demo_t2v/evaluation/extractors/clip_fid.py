"""CLIP image features for FID (arXiv 2203.06026), as clean-fid defines them (arXiv 2104.11222)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from PIL import Image
from torch import Tensor

from demo_t2v.evaluation.extractors import PAPER_CLIP
from demo_t2v.evaluation.extractors.base import Features, ImageFeatureExtractor
from demo_t2v.evaluation.frame_stream import ClipFrames


class ClipFidExtractor(ImageFeatureExtractor):
    """Extracts CLIP's projected image embedding for each frame, without normalizing it."""

    option = "--clip-fid"
    kinds: Mapping[str, str] = {"clip": "CLIPModel"}
    example = PAPER_CLIP

    @property
    def cache_key_settings(self) -> Mapping[str, Any]:
        return {**super().cache_key_settings, "frames of a video": self._max_frames or "all"}

    def embed(self, pixels: Tensor) -> Tensor:
        embeddings: Tensor = self.model.get_image_features(pixel_values=pixels).pooler_output
        return embeddings

    def extract(self, frames: ClipFrames) -> Features:
        """Compute unnormalized embeddings (F, D) from frames (F, H, W, 3)."""
        features: Features = self._embed_in_batches(frames).cpu().numpy()
        return features

    def _preprocess(self, images: list[Image.Image]) -> Tensor:
        # The image processor would round the crop's position down, unlike clean-fid.
        size = self.model.config.vision_config.image_size
        squares = [_resize_and_crop(image, size) for image in images]
        batch = self._processor(squares, do_resize=False, do_center_crop=False, return_tensors="pt")
        pixels: Tensor = batch.pixel_values
        return pixels

    def _describe_preprocessing(self) -> Mapping[str, Any]:
        # The added key separates this cache from the unit-norm embeddings of `--clip`.
        return {**super()._describe_preprocessing(), "features": "clean-fid"}


def _resize_and_crop(image: Image.Image, size: int) -> Image.Image:
    """Resize the shorter side to `size` with bicubic interpolation, and crop the center."""
    width, height = (size * length // min(image.size) for length in image.size)
    left = round((width - size) / 2)
    top = round((height - size) / 2)
    resized = image.resize((width, height), Image.Resampling.BICUBIC)
    return resized.crop((left, top, left + size, top + size))
