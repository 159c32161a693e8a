"""Pretrain a motion-aware text encoder on captions and low-resolution clips."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from transformers import CLIPTextConfig, CLIPTextModel

from demo_t2v.core.errors import ConfigError
from demo_t2v.loaders.model_folder import get_component_folder
from demo_t2v.models.text import TextConditioner, encode_penultimate_hidden_states
from demo_t2v.synthetic.dataset import SyntheticClip, get_dataset
from demo_t2v.training.config import MotionEncoderTrainConfig
from demo_t2v.training.data.features import load_tokenizer
from demo_t2v.training.networks import build_model
from demo_t2v.training.task import SimpleTask
from demo_t2v.training.tasks.autoencoder import stack_clip_frames
from demo_t2v.training.tasks.clip import build_tokenizer
from demo_t2v.training.tasks.pretrained import load_encoder

HEAD_HIDDEN_SIZE: Final = 256
"""Hidden size of the head that maps a caption embedding to pixels."""


class MotionEncoderTask(SimpleTask):
    """Pretrains the motion encoder to predict every pixel of a clip from its caption.

    The optimal prediction is the mean of all clips with that caption. This mean shows where the
    object is in each frame, so the [eot] hidden state must learn to distinguish between motions. An
    encoder trained on still frames cannot learn this distinction.

    To keep the scenery from dominating the loss, `toys` characters are rendered on a plain gray
    background, and the scenery is predicted as a separate image.

    If no pretrained CLIP is available, both of DEMO's text encoders are initialized from the
    encoder that this task trains.
    """

    def __init__(self, config: MotionEncoderTrainConfig) -> None:
        self.config = config
        self.dataset = get_dataset(config.world)
        if config.clip is None:
            if "max_position_embeddings" not in config.model:
                raise ConfigError(
                    "`model.max_position_embeddings` is required unless `clip` is set."
                )
            tokenizer, sizes = build_tokenizer(config, dict(config.model))
        else:
            tokenizer = load_tokenizer(get_component_folder(config.clip, "tokenizer"))
            encoder = load_encoder(get_component_folder(config.clip, "content_encoder"))
            sizes = {**encoder.config.to_dict(), **config.model}
        encoder = build_model(_build_text_encoder, sizes)
        # Only the penultimate layer's output is used.
        encoder.encoder.layers[-1].requires_grad_(False)
        self.condition = TextConditioner(tokenizer, encoder, None)
        num_images = config.num_frames
        if self.dataset.has_detailed_scenes:
            num_images += 1
        pixels = 3 * num_images * config.resolution**2
        head = nn.Sequential(nn.Linear(encoder.config.hidden_size, HEAD_HIDDEN_SIZE), nn.SiLU())
        head.append(nn.Linear(HEAD_HIDDEN_SIZE, pixels))
        self.encoder, self.model = encoder, nn.ModuleDict({"encoder": encoder, "head": head})

    def batch(self, numbers: range) -> tuple[Tensor, Tensor]:
        """Return token ids (B, L) and flattened clips (B, 3*F*H*W) in [-1, 1].

        For `toys`, the flattened scene (B, 3*H*W) is appended to each clip.
        """
        side, frames = self.config.resolution, self.config.num_frames
        rngs = [np.random.default_rng([self.config.seed, number]) for number in numbers]
        clips = [self.dataset.sample_clip(rng, side, frames, alone=True) for rng in rngs]
        ids = self.condition.tokenize([clip.caption for clip in clips])
        # Attention is causal, so trailing padding can be dropped.
        longest = int(self.condition.find_eot_index(ids).max()) + 1
        pixels = stack_clip_frames(clips).reshape(len(clips), -1)
        if self.dataset.has_detailed_scenes:
            pixels = torch.cat([pixels, _render_backgrounds(clips, side)], dim=1)
        return ids[:, :longest], pixels

    def loss(self, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, dict[str, Tensor]]:
        """Compute the mean squared error of the predicted pixels."""
        ids, pixels = batch
        rows = torch.arange(len(ids), device=ids.device)
        states = encode_penultimate_hidden_states(self.encoder, ids)[
            rows, self.condition.find_eot_index(ids)
        ]
        return F.mse_loss(self.model["head"](states).float(), pixels), {}

    def export(self, folder: Path) -> None:
        """Save the encoder.

        If the encoder was trained from scratch, later stages can use it by setting their `clip`
        config key to the exported folder.
        """
        if self.config.clip is not None:
            self.encoder.save_pretrained(folder / "motion_encoder")
            return
        self.encoder.save_pretrained(folder / "content_encoder")
        self.condition.tokenizer.save_pretrained(folder / "tokenizer")


def _render_backgrounds(clips: list[SyntheticClip], side: int) -> Tensor:
    """Render the backgrounds of `toys` clips, flattened to (B, 3*H*W) in [-1, 1]."""
    scenes = [clip.render_background(side) for clip in clips]
    pixels = torch.from_numpy(np.stack(scenes)).permute(0, 3, 1, 2) / 127.5 - 1
    return pixels.reshape(len(clips), -1)


def _build_text_encoder(**sizes: Any) -> CLIPTextModel:
    return CLIPTextModel(CLIPTextConfig(**sizes))
