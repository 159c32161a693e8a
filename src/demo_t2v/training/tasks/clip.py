"""Train CLIP's text and image encoders on captioned frames."""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import torch
from tokenizers import pre_tokenizers
from torch import Tensor, nn
from transformers import CLIPConfig, CLIPModel, CLIPTextModel, CLIPTokenizer

from demo_t2v.conditioning.vocabulary import UNSPACED
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.launch import get_world_size
from demo_t2v.core.messages import warn_once
from demo_t2v.core.run_folder import (
    RAW_WEIGHTS,
)
from demo_t2v.core.weight_files import read_safetensors_header
from demo_t2v.data.image_preprocessing import ImagePreprocessing
from demo_t2v.loaders.model_folder import get_component_folder
from demo_t2v.models.tokenizer import build_clip_vocabulary
from demo_t2v.training.checkpointing import CheckpointManager
from demo_t2v.training.config import ClipTrainConfig, MotionEncoderTrainConfig
from demo_t2v.training.data.features import has_unlisted_captions, load_tokenizer
from demo_t2v.training.data.samples import Sample, SampleSource, StreamedSamples, derive_sample_seed
from demo_t2v.training.data.stills import open_frame_samples, stack_frames
from demo_t2v.training.networks import build_model
from demo_t2v.training.task import SimpleTask
from demo_t2v.training.tasks.autoencoder import render_single_frame_clips, stack_clip_frames
from demo_t2v.training.tasks.pretrained import load_encoder

SYNTHETIC_TOKENIZER_SAMPLES: Final = 4000
TOKENIZER_SAMPLES: Final = 1000
"""Number of captioned samples from `train_dataset` that are used to train a new tokenizer."""


class ClipTask(SimpleTask):
    """Trains CLIP on captioned still frames.

    Still frames show no motion, so the text encoder learns little about verbs.

    If the `text` config key specifies a pretrained text encoder, only the image encoder is trained.
    It learns to align its embeddings with the text encoder's [eot] hidden states
    (arXiv 2111.07991), because DEMO's regularization loss compares the two.
    """

    def __init__(self, config: ClipTrainConfig) -> None:
        """Build the task. The tokenizer is loaded from `text` or trained on the captions.

        Raises ConfigError if the `model` section is invalid.
        """
        sizes, samples = dict(config.model), open_frame_samples(config)
        if config.text is None:
            text_config = sizes.get("text_config")
            if not isinstance(text_config, dict) or "max_position_embeddings" not in text_config:
                raise ConfigError(
                    "`model.text_config.max_position_embeddings` is required unless `text` is set."
                )
            shared = samples
            if isinstance(samples, StreamedSamples) and get_world_size() > 1:
                shared = open_frame_samples(config, all_shards=True)  # one tokenizer for all ranks
            tokenizer, sizes["text_config"] = build_tokenizer(config, text_config, shared)
            model = build_model(_build_clip, sizes)
            if (std := config.token_embedding_std) is not None:
                nn.init.normal_(model.text_model.embeddings.token_embedding.weight, std=std)
        else:
            tokenizer = load_tokenizer(get_component_folder(config.text, "tokenizer"))
            text = load_encoder(get_component_folder(config.text, "content_encoder"))
            model = _build_clip_with_frozen_text(text, sizes)
        side = model.vision_model.embeddings.image_size
        if side != config.resolution:
            raise ConfigError(
                f"`resolution` ({config.resolution}) must equal `vision_config.image_size` "
                f"({side})."
            )
        self.config = config
        self.samples = samples
        self.tokenizer = tokenizer
        self.model = model

    def batch(self, numbers: range) -> tuple[Tensor, Tensor]:
        """Return token ids (B, L) and images (B, 3, H, W) in [-1, 1]."""
        config = self.config
        if self.samples is None:
            clips = render_single_frame_clips(config.world, config.seed, numbers, config.resolution)
            return self.tokenize([clip.caption for clip in clips]), stack_clip_frames(clips)
        samples = [self.samples.sample(number) for number in numbers]
        captions = [
            choices[derive_sample_seed(config.seed, number) % len(choices)]
            for number, choices in zip(numbers, map(_list_captions, samples), strict=True)
        ]
        return self.tokenize(captions), stack_frames(samples)

    def tokenize(self, captions: list[str]) -> Tensor:
        """Convert captions to token ids (B, L), padded to the longest caption.

        The text encoder uses causal attention, so padding to the full context length would not
        change the embeddings.
        """
        ids: Tensor = self.tokenizer(
            captions, padding=True, truncation=True, return_tensors="pt"
        ).input_ids
        limit = self.tokenizer.model_max_length
        may_be_cut = self.samples is not None and ids.shape[1] == limit
        if may_be_cut and max(map(len, self.tokenizer(captions, verbose=False).input_ids)) > limit:
            warn_once(
                f"Some captions are truncated to {limit} tokens. Shorten them, or increase "
                "`model.text_config.max_position_embeddings`.",
                any_rank=has_unlisted_captions(self.config.train_dataset),
            )
        return ids

    def loss(self, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, dict[str, Tensor]]:
        """Compute CLIP's contrastive loss."""
        ids, pixels = batch
        output = self.model(input_ids=ids, pixel_values=pixels, return_loss=True)
        correct = output.logits_per_image.argmax(1) == torch.arange(len(ids), device=ids.device)
        return output.loss, {"accuracy": correct.float().mean()}

    def export(self, folder: Path) -> None:
        """Save the CLIP model, its text encoder and the tokenizer."""
        self.model.save_pretrained(folder / "clip")
        side = self.model.vision_model.embeddings.image_size
        ImagePreprocessing.from_resolution(side).save(folder / "clip")  # matches `to_pixels`
        CLIPTextModel.from_pretrained(folder / "clip").save_pretrained(folder / "content_encoder")
        self.tokenizer.save_pretrained(folder / "tokenizer")


def _list_captions(sample: Sample) -> list[str]:
    """Return a sample's full caption and any separate content and motion captions."""
    return [sample.caption, *filter(None, (sample.content_prompt, sample.motion_prompt))]


def _build_clip(**sizes: Any) -> CLIPModel:
    return CLIPModel(CLIPConfig(**sizes))


def _build_clip_with_frozen_text(text: CLIPTextModel, sizes: dict[str, Any]) -> CLIPModel:
    """Build CLIP from a new image encoder and a frozen text encoder.

    The text projection is set to the identity.
    """
    sizes |= {"text_config": text.config.to_dict(), "projection_dim": text.config.hidden_size}
    model = build_model(_build_clip, sizes)
    model.text_model.load_state_dict(text.state_dict())
    nn.init.eye_(model.text_projection.weight)
    model.text_model.requires_grad_(False)
    model.text_projection.requires_grad_(False)
    return model


def build_tokenizer(
    config: ClipTrainConfig | MotionEncoderTrainConfig,
    sizes: dict[str, Any],
    samples: SampleSource | None = None,
) -> tuple[CLIPTokenizer, dict[str, Any]]:
    """Train a tokenizer and return it with a matching text encoder config.

    The tokenizer is trained on captions from `samples`, or from the synthetic dataset if `samples`
    is None.
    """
    if samples is None:
        numbers = range(SYNTHETIC_TOKENIZER_SAMPLES)
        clips = render_single_frame_clips(config.world, config.seed, numbers, 8)
        captions = [clip.caption for clip in clips]
    else:
        drawn = map(samples.sample, range(TOKENIZER_SAMPLES))
        captions = [caption for sample in drawn for caption in _list_captions(sample)]
    length = sizes["max_position_embeddings"]
    tokenizer = train_tokenizer(captions, config.vocab_size, length)
    saved = _count_saved_tokens(config) if any(map(UNSPACED.search, captions)) else 0
    if saved and saved != len(tokenizer):
        tokenizer = _learn_merges(captions, config.vocab_size, length)  # resume a run of 0.6
    tokens = {
        "vocab_size": len(tokenizer),
        "bos_token_id": tokenizer.bos_token_id,
        "eos_token_id": tokenizer.eos_token_id,
        "pad_token_id": tokenizer.pad_token_id,
    }
    return tokenizer, sizes | tokens


def train_tokenizer(captions: list[str], vocab_size: int, length: int) -> CLIPTokenizer:
    """Train a CLIP tokenizer by learning byte-pair merges from `captions`.

    As in CLIP's vocabulary, every byte has a word-internal and a word-final token, so any word can
    be encoded. In scripts without spaces, each character is one token, because merges would turn a
    whole caption into one. The end-of-text token has the highest id.
    """
    texts = [unicodedata.normalize("NFC", caption) for caption in captions]
    characters = sorted({*UNSPACED.findall("".join(texts))})
    words = [UNSPACED.sub(" ", text) for text in texts]
    return _learn_merges(words, vocab_size, length, characters)


def _learn_merges(
    texts: list[str], vocab_size: int, length: int, characters: Sequence[str] = ()
) -> CLIPTokenizer:
    # The trainer breaks ties by token id, and would number the word-final bytes in random order.
    # Special tokens are numbered first, in the given order.
    learned = CLIPTokenizer().train_new_from_iterator(  # type: ignore[no-untyped-call]
        texts, vocab_size, new_special_tokens=_list_byte_tokens(texts), show_progress=False
    )
    model = json.loads(learned.backend_tokenizer.to_str())["model"]
    merges = [tuple(pair) for pair in model["merges"]]
    entries = [*merges, *((character,) for character in characters)]
    vocabulary = build_clip_vocabulary(entries, "<|startoftext|>", "<|endoftext|>")
    tokenizer = CLIPTokenizer(vocab=vocabulary, merges=merges, model_max_length=length)  # type: ignore[arg-type]
    tokenizer.add_tokens([*characters])  # added tokens are matched before words are split
    return tokenizer


def _list_byte_tokens(texts: list[str]) -> list[str]:
    """List the BPE trainer's initial tokens: all bytes, then the bytes that end a word."""
    backend = CLIPTokenizer().backend_tokenizer
    text = backend.normalizer.normalize_str(" ".join(texts))
    final = {word[-1] + "</w>" for word, _ in backend.pre_tokenizer.pre_tokenize_str(text)}
    return [*sorted(pre_tokenizers.ByteLevel.alphabet()), *sorted(final)]


def _count_saved_tokens(config: ClipTrainConfig | MotionEncoderTrainConfig) -> int:
    """Return the vocabulary size of the run's latest checkpoint, or 0 if it has none."""
    if (folder := CheckpointManager(config).find("auto")) is None:
        return 0
    header, _ = read_safetensors_header(folder / RAW_WEIGHTS)
    return next((v["shape"][0] for key, v in header.items() if "token_embedding" in key), 0)
