"""A text encoder that knows the words of motion, from captions and small clips."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from transformers import CLIPTextConfig, CLIPTextModel

from demo_t2v.config import ConfigError
from demo_t2v.loaders.model_folder import component_folder
from demo_t2v.models.text import TextConditioner, penultimate_states
from demo_t2v.synthetic.dataset import DrawnClip, draw_clip
from demo_t2v.training.config import MotionEncoderTrainConfig
from demo_t2v.training.data.features import load_tokenizer
from demo_t2v.training.networks import build
from demo_t2v.training.task import SimpleTask
from demo_t2v.training.tasks.autoencoder import clip_pixels
from demo_t2v.training.tasks.clip import new_tokenizer
from demo_t2v.training.tasks.pretrained import load_encoder

HIDDEN: Final = 256
"""Width of the layer between a caption's state and the pixels."""


class MotionEncoderTask(SimpleTask):
    """The start of the motion encoder: it predicts all pixels of a clip from the caption.

    The best prediction is the mean of all clips with the caption. It shows where the thing is in
    each frame, so the [eot] state must tell motions apart. Still frames do not teach this, and
    scenes, which fill most pixels, would hide it: the figures of the world `toys` are before grey,
    and the scene is one more picture. Without a trained CLIP, both branches of DEMO start from this
    encoder.
    """

    def __init__(self, config: MotionEncoderTrainConfig) -> None:
        self.config = config
        if config.clip is None:
            if "max_position_embeddings" not in config.model:
                raise ConfigError("model: max_position_embeddings is missing; or write a clip")
            tokenizer, sizes = new_tokenizer(config, dict(config.model))
        else:
            tokenizer = load_tokenizer(component_folder(config.clip, "tokenizer"))
            encoder = load_encoder(component_folder(config.clip, "content_encoder"))
            sizes = {**encoder.config.to_dict(), **config.model}
        encoder = build(_text_encoder, sizes)
        encoder.encoder.layers[-1].requires_grad_(False)  # the penultimate states are used
        self.condition = TextConditioner(tokenizer, encoder, None)
        pictures = config.num_frames + (config.world == "toys")
        pixels = 3 * pictures * config.resolution**2
        head = nn.Sequential(nn.Linear(encoder.config.hidden_size, HIDDEN), nn.SiLU())
        head.append(nn.Linear(HIDDEN, pixels))
        self.encoder, self.model = encoder, nn.ModuleDict({"encoder": encoder, "head": head})

    def batch(self, numbers: range) -> tuple[Tensor, Tensor]:
        """Token ids (B, L) and the pixels of the clips (B, 3*F*H*W) in [-1, 1].

        In the world `toys`, those of the scenes (B, 3*H*W) follow.
        """
        world, side, frames = self.config.world, self.config.resolution, self.config.num_frames
        rngs = [np.random.default_rng([self.config.seed, number]) for number in numbers]
        clips = [draw_clip(world, rng, side, frames, alone=True) for rng in rngs]
        ids = self.condition.tokens([clip.caption for clip in clips])
        longest = int(self.condition.eot_index(ids).max()) + 1  # no token reads later ones
        pixels = clip_pixels(clips).reshape(len(clips), -1)
        if world == "toys":
            pixels = torch.cat([pixels, _scenes(clips, side)], dim=1)
        return ids[:, :longest], pixels

    def loss(self, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, dict[str, float]]:
        """The squared error of the predicted pixels."""
        ids, pixels = batch
        rows = torch.arange(len(ids), device=ids.device)
        states = penultimate_states(self.encoder, ids)[rows, self.condition.eot_index(ids)]
        return F.mse_loss(self.model["head"](states).float(), pixels), {}

    def export(self, folder: Path) -> None:
        """Save the encoder; a new one with its tokenizer, as the `clip` of later stages."""
        if self.config.clip is not None:
            self.encoder.save_pretrained(folder / "motion_encoder")
            return
        self.encoder.save_pretrained(folder / "content_encoder")
        self.condition.tokenizer.save_pretrained(folder / "tokenizer")


def _scenes(clips: list[DrawnClip], side: int) -> Tensor:
    """The scenes of clips of the world `toys` without their figures: (B, 3*H*W) in [-1, 1]."""
    from demo_t2v.synthetic.toys.renderer import background
    from demo_t2v.synthetic.toys.sampling import ToyClip

    scenes = [background(c.scene, c.night, side) for c in clips if isinstance(c, ToyClip)]
    pixels = torch.from_numpy(np.stack(scenes)).permute(0, 3, 1, 2) / 127.5 - 1
    return pixels.reshape(len(clips), -1)


def _text_encoder(**sizes: Any) -> CLIPTextModel:
    return CLIPTextModel(CLIPTextConfig(**sizes))
