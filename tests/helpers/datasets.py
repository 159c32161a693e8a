"""A small dataset of every supported type, with matching training configs."""

from pathlib import Path
from typing import Any

import numpy as np
import torch
from diffusers import AutoencoderKL
from transformers import CLIPConfig, CLIPModel, CLIPTextModel

from demo_t2v.data.clips import VideoClips
from demo_t2v.data.clips.shards import write_shards
from demo_t2v.data.image_preprocessing import ImagePreprocessing
from demo_t2v.synthetic.sprites.export import write_sprite_dataset
from demo_t2v.synthetic.sprites.sampling import sample_sprite_clip
from demo_t2v.training.tasks.clip import train_tokenizer
from helpers.stages import AUTOENCODER, CLIP, DENOISER, load

CLIPS = 6
PARTS = ["content", "flow", "image", "latents", "tokens"]
LATENTS = ("model.motion=false", "encode_text=false")
"""Overrides for a run that needs only each clip's latents and tokens."""
OWN = '''
import numpy as np
from demo_t2v.data.clips import CaptionedClip
from demo_t2v.synthetic.sprites.sampling import sample_sprite_clip


class Rows:
    """Grayscale sprites as negative-stride views. Clip number `wrong` has the wrong size."""

    def __init__(self, sampling, videos, wrong=-1):
        self.sampling, self.videos, self.wrong = sampling, videos, wrong

    def __len__(self):
        return self.videos

    def clip(self, index, seed):
        side = self.sampling.resolution // (2 if index == self.wrong else 1)
        clip = sample_sprite_clip(np.random.default_rng(index), side, self.sampling.frames)
        grey = clip.frames.mean(-1, keepdims=True).astype(np.uint8).repeat(3, -1)
        return CaptionedClip(grey[..., ::-1], clip.caption, str(index))
'''


def make_world(folder: Path) -> Path:
    """Write random models, a video dataset, its shards and a custom dataset class to `folder`."""
    torch.manual_seed(0)
    AutoencoderKL(**AUTOENCODER["model"], scaling_factor=0.7).save_pretrained(folder / "vae")
    captions = [sample_sprite_clip(np.random.default_rng(n), 8, 1).caption for n in range(200)]
    tokenizer = train_tokenizer(captions, 560, 24)
    tokenizer.save_pretrained(folder / "tokenizer")
    text = {f"{name}_token_id": getattr(tokenizer, f"{name}_token_id") for name in ("bos", "eos")}
    text |= CLIP["model"]["text_config"] | {"vocab_size": len(tokenizer)}
    CLIPModel(CLIPConfig(**CLIP["model"] | {"text_config": text})).save_pretrained(folder / "clip")
    ImagePreprocessing.from_resolution(32).save(folder / "clip")
    CLIPTextModel.from_pretrained(folder / "clip").save_pretrained(folder / "content_encoder")
    csv = write_sprite_dataset(folder / "data", CLIPS, resolution=32, frames=30, fps=10)
    # Write one video per shard.
    write_shards(VideoClips(csv, folder / "data/videos"), folder / "shards", megabytes=1e-5)
    (folder / "own_clips.py").write_text(OWN)
    return folder


def dataset(world: Path, kind: str) -> dict[str, Any]:
    data = world / "data"
    return {
        "sprites": {"type": "sprites", "clips": CLIPS},
        "webvid": {
            "type": "webvid",
            "csv_path": str(data / "captions.csv"),
            "video_dir": str(data / "videos"),
        },
        "shards": {"type": "shards", "folder": str(world / "shards")},
        "custom": {"type": "custom", "class": "own_clips:Rows", "args": {"videos": CLIPS}},
    }[kind]


def configure(
    world: Path, folder: Path, kind: str | dict[str, Any] = "sprites", *overrides: str
) -> Any:
    """Build a two-step DEMO training config and save it as `folder/train.yaml`."""
    stage = {
        "autoencoder": str(world), "clip": str(world), "encode_text": True, "num_steps": 2,
        "train_dataset": dataset(world, kind) if isinstance(kind, str) else kind,
        "model": DENOISER["model"] | {"motion": True},
    }  # fmt: skip
    return load(folder, DENOISER | stage, "train", *overrides)
