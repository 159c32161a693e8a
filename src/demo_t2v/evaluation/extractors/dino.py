"""DINOv2, a self-supervised image feature extractor."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from demo_t2v.evaluation.extractors.base import ImageFeatureExtractor


class DinoEmbedder(ImageFeatureExtractor):
    """Extracts DINOv2's class token embedding for each frame (arXiv 2304.07193)."""

    option = "--dino"
    kinds: Mapping[str, str] = {"dinov2": "Dinov2Model"}
    example = "facebook/dinov2-small"

    def embed(self, pixels: Tensor) -> Tensor:
        embeddings: Tensor = self.model(pixel_values=pixels).pooler_output
        return embeddings
