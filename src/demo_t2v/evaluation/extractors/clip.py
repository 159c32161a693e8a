"""CLIP and SigLIP, which embed images and text in a shared space."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from demo_t2v.evaluation.extractors import PAPER_CLIP
from demo_t2v.evaluation.extractors.base import ImageFeatureExtractor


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
        return F.normalize(embedding, dim=-1)[0].cpu()
