"""CLIP, SigLIP and DINOv2, which embed single frames."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from PIL import Image
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.core.precision import disable_tf32
from demo_t2v.evaluation.extractors import PAPER_CLIP
from demo_t2v.evaluation.extractors.base import Features, ImageFeatureExtractor
from demo_t2v.evaluation.frame_stream import ClipFrames


class ClipEmbedder(ImageFeatureExtractor):
    """Wraps a transformers CLIP (arXiv 2103.00020) or SigLIP (arXiv 2303.15343) model."""

    option = "--clip"
    kinds: Mapping[str, str] = {"clip": "CLIPModel", "siglip": "SiglipModel"}
    example = PAPER_CLIP

    def load_tokenizer(self) -> Any:
        from transformers import SiglipTokenizer

        from demo_t2v.training.data.features import load_tokenizer  # imports diffusers

        if self.model.config.model_type == "siglip":
            return SiglipTokenizer.from_pretrained(self.folder)
        return load_tokenizer(self.folder)

    def embed(self, pixels: Tensor) -> Tensor:
        embeddings: Tensor = self.model.get_image_features(pixel_values=pixels).pooler_output
        return embeddings

    @torch.no_grad()
    @disable_tf32()
    def embed_prompt(self, prompt: str) -> Tensor:
        """Return the unit-norm embedding (D,) of a prompt, truncated to the context length."""
        # SigLIP pools the last token position, so prompts must be padded to the length used in
        # training.
        padding = "max_length" if self.model.config.model_type == "siglip" else False
        length = self.model.config.text_config.max_position_embeddings
        ids = self.tokenizer(
            prompt, max_length=length, truncation=True, padding=padding, return_tensors="pt"
        ).input_ids
        embedding = self.model.get_text_features(input_ids=ids.to(self.model.device)).pooler_output
        self._check_weights()
        return F.normalize(embedding, dim=-1)[0].cpu()


class ClipFidExtractor(ImageFeatureExtractor):
    """Extracts CLIP's projected image embedding for each frame, without normalizing it.

    These are the features of CLIP-FID (arXiv 2203.06026), as clean-fid defines them (arXiv
    2104.11222).
    """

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


class DinoEmbedder(ImageFeatureExtractor):
    """Extracts DINOv2's class token embedding for each frame (arXiv 2304.07193)."""

    option = "--dino"
    kinds: Mapping[str, str] = {"dinov2": "Dinov2Model"}
    example = "facebook/dinov2-small"

    def embed(self, pixels: Tensor) -> Tensor:
        embeddings: Tensor = self.model(pixel_values=pixels).pooler_output
        return embeddings
