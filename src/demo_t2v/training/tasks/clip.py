"""A text tower and an image tower, trained on captions and frames of a drawn world."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Self

import torch
from torch import Tensor, nn
from transformers import CLIPConfig, CLIPModel, CLIPTextModel, CLIPTokenizer

from demo_t2v.config import ConfigError
from demo_t2v.data.image_preprocessing import ImagePreprocessing
from demo_t2v.loaders.model_folder import component_folder
from demo_t2v.models.tokenizer import clip_vocabulary
from demo_t2v.training.config import ClipTrainConfig, MotionEncoderTrainConfig
from demo_t2v.training.data.features import load_tokenizer
from demo_t2v.training.networks import build
from demo_t2v.training.task import SimpleTask
from demo_t2v.training.tasks.autoencoder import clip_pixels, draw_stills
from demo_t2v.training.tasks.pretrained import load_encoder


class ClipTask(SimpleTask):
    """Stage 2: CLIP on still frames. Like the original CLIP, it learns little about verbs.

    With a trained text tower (`text`), only the image tower is trained, in the space of the text's
    [eot] states (arXiv 2111.07991), which the regularization loss needs.
    """

    def __init__(self, config: ClipTrainConfig, tokenizer: CLIPTokenizer, model: CLIPModel) -> None:
        self.config = config
        self.tokenizer = tokenizer
        self.model = model

    @classmethod
    def prepare(cls, config: ClipTrainConfig) -> Self:
        """Train a tokenizer on captions or read that of `text`, and build the networks.

        Raises ConfigError.
        """
        sizes = dict(config.model)
        if config.text is None:
            tower = sizes.get("text_config")
            if not isinstance(tower, dict) or "max_position_embeddings" not in tower:
                raise ConfigError("model: text_config.max_position_embeddings is missing")
            tokenizer, sizes["text_config"] = new_tokenizer(config, tower)
            model = build(_clip, sizes)
        else:
            tokenizer = load_tokenizer(component_folder(config.text, "tokenizer"))
            text = load_encoder(component_folder(config.text, "content_encoder"))
            model = _clip_over(text, sizes)
        side = model.vision_model.embeddings.image_size
        if side != config.resolution:
            raise ConfigError(
                f"resolution: {config.resolution} should be the vision_config's image_size, {side}"
            )
        return cls(config, tokenizer, model)

    def batch(self, numbers: range) -> tuple[Tensor, Tensor]:
        """Token ids (B, L) and images (B, 3, H, W) in [-1, 1]."""
        clips = draw_stills(self.config.world, self.config.seed, numbers, self.config.resolution)
        return self.tokens([clip.caption for clip in clips]), clip_pixels(clips)

    def tokens(self, captions: list[str]) -> Tensor:
        """Token ids (B, L), padded to the longest caption, since no token reads later ones."""
        ids: Tensor = self.tokenizer(
            captions, padding=True, truncation=True, return_tensors="pt"
        ).input_ids
        return ids

    def loss(self, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, dict[str, float]]:
        """CLIP's contrastive loss."""
        ids, pixels = batch
        output = self.model(input_ids=ids, pixel_values=pixels, return_loss=True)
        right = output.logits_per_image.argmax(1) == torch.arange(len(ids), device=ids.device)
        return output.loss, {"accuracy": right.float().mean().item()}

    def export(self, folder: Path) -> None:
        """Save CLIP, its text tower and the tokenizer."""
        self.model.save_pretrained(folder / "clip")
        side = self.model.vision_model.embeddings.image_size
        ImagePreprocessing.plain(side).save(folder / "clip")  # as `to_pixels`
        CLIPTextModel.from_pretrained(folder / "clip").save_pretrained(folder / "content_encoder")
        self.tokenizer.save_pretrained(folder / "tokenizer")


def _clip(**sizes: Any) -> CLIPModel:
    return CLIPModel(CLIPConfig(**sizes))


def _clip_over(text: CLIPTextModel, sizes: dict[str, Any]) -> CLIPModel:
    """CLIP with a new image tower over a frozen text tower with an identity projection."""
    sizes |= {"text_config": text.config.to_dict(), "projection_dim": text.config.hidden_size}
    model = build(_clip, sizes)
    model.text_model.load_state_dict(text.state_dict())
    nn.init.eye_(model.text_projection.weight)
    model.text_model.requires_grad_(False)
    model.text_projection.requires_grad_(False)
    return model


def new_tokenizer(
    config: ClipTrainConfig | MotionEncoderTrainConfig, sizes: dict[str, Any]
) -> tuple[CLIPTokenizer, dict[str, Any]]:
    """A tokenizer for the captions of a world, and the sizes of a text encoder with its tokens."""
    captions = [clip.caption for clip in draw_stills(config.world, config.seed, range(4000), 8)]
    tokenizer = train_tokenizer(captions, config.vocab_size, sizes["max_position_embeddings"])
    tokens = {
        "vocab_size": len(tokenizer),
        "bos_token_id": tokenizer.bos_token_id,
        "eos_token_id": tokenizer.eos_token_id,
        "pad_token_id": tokenizer.pad_token_id,
    }
    return tokenizer, sizes | tokens


def train_tokenizer(captions: list[str], vocab_size: int, length: int) -> CLIPTokenizer:
    """A CLIP tokenizer with byte-pair merges learned from `captions`.

    As in CLIP's vocabulary, there is a token for every byte inside and at the end of a word, so no
    word is unknown, and the end-of-text token has the highest id.
    """
    learned = CLIPTokenizer().train_new_from_iterator(captions, vocab_size)  # type: ignore[no-untyped-call]
    model = json.loads(learned.backend_tokenizer.to_str())["model"]
    merges = [tuple(pair) for pair in model["merges"]]
    vocabulary = clip_vocabulary(merges, "<|startoftext|>", "<|endoftext|>")
    return CLIPTokenizer(vocab=vocabulary, merges=merges, model_max_length=length)  # type: ignore[arg-type]
