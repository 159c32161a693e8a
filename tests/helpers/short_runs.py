"""A one-step run of every training task, and the tiny models that the runs start from."""

import json
import shutil
from functools import cache
from pathlib import Path
from typing import Any

import torch
from diffusers import AutoencoderKL
from pydantic import TypeAdapter

from demo_t2v.pipeline import DemoPipeline
from demo_t2v.synthetic.dataset import get_dataset
from demo_t2v.training.config import AnyTrainConfig, MotionTokenTrainConfig
from demo_t2v.training.motion_tokens import MotionTokenTask
from helpers.stages import AUTOENCODER, DENOISER, TOWER, prepared_task
from helpers.tiny_networks import shake

Keys = dict[str, Any]
SCHEMA = TypeAdapter(AnyTrainConfig)

# A path that starts with @ is in the folder that `write_inputs` fills.
SHORT = {"num_steps": 1, "batch_size": 2, "lr": 1e-2, "warmup_steps": 0}
SHORT |= {"resolution": 16, "num_frames": 2}
SPRITES = {"type": "sprites", "clips": 4}
UNET = SHORT | {"task": "denoiser", "train_dataset": SPRITES, "flow_resolution": 8}
UNET |= {"text_motion_weight": 0, "regularization_weight": 0, "p_zero": 0}
VAE = AUTOENCODER["model"] | {"latent_channels": get_dataset("toys").latent_channels}
TEXT = TOWER | {"max_position_embeddings": 24}
CLIP = {"text_config": TEXT, "vision_config": TOWER | {"image_size": 16, "patch_size": 8}}
DISTILLED = {"num_inference_steps": 1, "guidance_scale": 1, "distillation.solver_steps": 1}
DISTILLED |= {"distillation.p_real": 1, "distillation.p_other_motion": 0}
DISTILLED |= {"distillation.p_motion_strength": 0}
LORA = {"lora.target": "all"}
RUNS: dict[str, Keys] = {
    "motion": UNET | {"base": "@motion"},
    "no_motion": UNET | {"base": "@no_motion"},
    "distill_motion": UNET | DISTILLED | {"base": "@motion"},
    "distill_no_motion": UNET | DISTILLED | {"base": "@no_motion"},
    "autoencoder": SHORT | {"task": "autoencoder", "model": VAE},
    "vae_distillation": SHORT
    | {"task": "vae_distillation", "train": "decoder", "teacher": "@motion", "model": VAE},
    "decoder": SHORT | {"task": "vae_decoder_finetune", "base": "@motion"},
    "clip": SHORT | {"task": "clip", "text": "@motion", "model": CLIP},
    "motion_encoder": SHORT | {"task": "motion_encoder", "clip": "@motion"},
    "motion_token": SHORT | {"name": "hop"},
}
"""The dotted config keys of each run."""


def make_config(keys: Keys, inputs: Path, log_dir: Path) -> Any:
    """Build a config from dotted keys."""
    text = json.dumps(keys).replace('"@', f'"{inputs.as_posix()}/')
    nested: Keys = {"log_dir": log_dir}
    for key, value in json.loads(text).items():
        section, _, name = key.rpartition(".")
        (nested.setdefault(section, {}) if section else nested)[name] = value
    return SCHEMA.validate_python(nested) if "task" in keys else MotionTokenTrainConfig(**nested)


def build_task(config: Any, inputs: Path) -> Any:
    if not isinstance(config, MotionTokenTrainConfig):
        return prepared_task(config)
    pipeline = DemoPipeline.from_pretrained(inputs / "motion")
    clips = torch.ones(3, pipeline.unet.config.in_channels, 2, 4, 4).cumsum(0)
    return MotionTokenTask(config, pipeline, clips)


@cache
def write_inputs(world: Path) -> Path:
    """Write models and LoRAs without zero weights, and a video with separate captions."""
    folder = world.with_name(f"{world.name}-inputs")
    for seed, name in enumerate(("motion", "no_motion", "other")):
        torch.manual_seed(seed)
        AutoencoderKL(**VAE, sample_size=16).save_pretrained(folder / f"{name}_vae")
        keys = UNET | {"autoencoder": f"@{name}_vae", "clip": str(world), "num_inference_steps": 1}
        keys["model"] = DENOISER["model"] | {"motion": name != "no_motion", "dropout": 0}
        task = prepared_task(make_config(keys, folder, folder))
        shake(task.model, seed)
        shake(task.condition.content_encoder, seed)
        task.export(folder / name)
        shutil.copytree(world / "clip", folder / name / "clip")
    for name in ("motion", "no_motion"):
        task = prepared_task(make_config(RUNS[name] | LORA, folder, folder))
        shake(task.model, 0)
        task.export(folder / f"{name}_lora")
    (folder / "videos").mkdir()
    shutil.copy(min(world.glob("data/videos/**/*.mp4")), folder / "videos/one.mp4")
    table = "file_name,caption,content,motion\none.mp4,a car falls,a car,falls\n"
    (folder / "videos/metadata.csv").write_text(table, "utf-8")
    return folder
