"""The stages and model sizes of `demo-t2v train --from-scratch`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch

from demo_t2v.core.devices import get_process_device, has_bfloat16_cpu, is_cpu_training
from demo_t2v.core.host_resources import count_cpus
from demo_t2v.core.run_folder import (
    FINAL_FOLDER,
)
from demo_t2v.training.config_record import SCRATCH_KEEP_LAST
from demo_t2v.training.recipe.config import Stage

GPU_CORES: Final = 40
"""Approximate number of CPU cores that match the speed of one GPU on these small models."""
MAX_CORES: Final = 8
"""Maximum useful number of CPU cores. More cores barely speed up training of these small models."""
TEXT_WIDTH: Final = 128
VOCABULARY_SIZE: Final = 4000
STAGES: Final = (
    Stage(name="text", description="CLIP text and image encoders", minutes=1),
    Stage(name="stills", description="image denoiser", minutes=17),
    Stage(name="base", description="video model without motion conditioning", minutes=7),
    Stage(name="demo", description="DEMO", minutes=35),
)


@dataclass(frozen=True)
class ModelSize:
    """A model size, with the compute and data that it needs."""

    min_core_minutes: float
    min_seconds: float
    """Minimum duration of the footage."""
    resolution: int
    num_frames: int
    widths: Sequence[int]
    batch_size: int
    """Number of clips per step. The image denoiser uses a batch of `8 * batch_size` frames."""


SIZES: Final = (
    ModelSize(0, 0, 64, 8, (64,), 6),
    ModelSize(240, 120, 64, 16, (96,), 8),
    ModelSize(1200, 600, 128, 16, (128, 192), 16),
)


def count_core_minutes(minutes: float) -> float:
    """Convert a time budget on this machine to the equivalent minutes on a single CPU core."""
    cores = min(torch.get_num_threads(), count_cpus(), MAX_CORES)
    return minutes * (cores if is_cpu_training() else GPU_CORES)


def choose_size(core_minutes: float, seconds: float) -> ModelSize:
    """Return the largest model size that the compute budget and the dataset size allow."""
    return [s for s in SIZES if s.min_core_minutes <= core_minutes and s.min_seconds <= seconds][-1]


def choose_precision() -> str:
    """Return `bf16` if this machine has bfloat16 matrix instructions, and `no` otherwise."""
    if is_cpu_training():
        is_fast = has_bfloat16_cpu()
    else:
        is_cuda = get_process_device().startswith("cuda")
        is_fast = is_cuda and torch.cuda.is_bf16_supported(including_emulation=False)
    return "bf16" if is_fast else "no"


def build_stage_configs(
    out: Path, size: ModelSize, fps: float, num_tokens: int, preview_prompts: Sequence[str]
) -> dict[str, dict[str, Any]]:
    """Return the config of each stage by name.

    The step counts only define the relative lengths of the schedule's phases, and are later scaled
    to fit the time budget. EMA is disabled because it would lag behind the weights in a short run,
    and it is not needed when the learning rate decays to zero.
    """
    shared = {
        "train_dataset": {
            "type": "decoded",
            "folder": out / "clips",
            "sample_fps": fps,
            "repeat_frames": True,
        },
        "resolution": size.resolution,
        "num_steps": 2000,
        "warmup_steps": 40,
        "decay_steps": 900,
        "lr_schedule": "constant",
        "ema_decay": None,
        "keep_last": SCRATCH_KEEP_LAST,
    }
    tower = {"hidden_size": TEXT_WIDTH, "intermediate_size": 2 * TEXT_WIDTH}
    tower |= {"num_hidden_layers": 2, "num_attention_heads": 4}
    text = {
        "task": "clip",
        **shared,
        "batch_size": 32,
        "lr": 5e-4,
        "vocab_size": VOCABULARY_SIZE,
        "token_embedding_std": 1.0,
        "model": {
            "projection_dim": TEXT_WIDTH,
            "text_config": {**tower, "max_position_embeddings": num_tokens},
            "vision_config": {
                **tower,
                "image_size": size.resolution,
                "patch_size": size.resolution // 4,
            },
        },
    }
    denoiser = {
        "task": "denoiser",
        "autoencoder": out / "vae",
        "clip": out / "text" / FINAL_FOLDER,
        **shared,
        "encode_in_step": True,
        "parallel_threads": True,
        "mixed_precision": choose_precision(),
        "optimizer": "muon",
        "weight_decay": 0.0,
    }
    stills = denoiser | {
        "stills": True,
        "num_frames": 1,
        "batch_size": 8 * size.batch_size,
        "lr": 5e-3,
        "beta_end": 0.03,
        "timestep_shift": 1.5,
        "num_inference_steps": 12,
        "guidance_scale": 2.0,
        # No `patch_size`: patches make steps faster, but the UNet then memorizes which subject
        # performs which action and fails on new combinations.
        "model": {
            "block_out_channels": [*size.widths],
            "attention": [True] * len(size.widths),
            "layers_per_block": 1,
            "attention_head_dim": 32,
            "num_input_heads": 2,
            "norm_num_groups": 8,
            "dropout": 0.0,
            "frame_embedding": True,
            "temporal": False,
            "motion": False,
        },
    }
    video = denoiser | {
        "num_frames": size.num_frames,
        "batch_size": size.batch_size,
        "lr": 2e-3,
        "timestep_shift": 2.0,
        "preview_prompts": [*preview_prompts],
        "preview_interval": 250,
    }
    base = video | {"base": out / "stills" / FINAL_FOLDER, "seed": 1, "model": {"temporal": True}}
    demo = video | {
        "base": out / "base" / FINAL_FOLDER,
        "seed": 2,
        "motion_lr": 3e-4,
        "p_zero": 0.03,
        "p_zero_motion": 0.03,
        "p_zero_both": 0.07,
        "video_motion_weight": 0.1,
        "text_motion_weight": 0.01,
        "regularization_weight": 0.01,
        "flow_downscale": max(1, size.resolution // 32),
        "model": {"motion": True},
    }
    configs = {"text": text, "stills": stills, "base": base, "demo": demo}
    return {name: {**config, "log_dir": out / name} for name, config in configs.items()}
