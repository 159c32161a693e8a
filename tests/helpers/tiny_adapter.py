"""A LoRA training config for the tiny test pipeline that runs in about a second."""

from pathlib import Path
from typing import Any

from demo_t2v.training.config import DenoiserTrainConfig


def adapter_training(model: Path, folder: Path, **keys: Any) -> DenoiserTrainConfig:
    """Configure eight steps on six sprite clips, logging every second step to `folder/run`."""
    settings = {"num_steps": 8, "batch_size": 2, "lr": 1e-2, "log_interval": 2, "warmup_steps": 0}
    settings |= {"resolution": 32, "num_frames": 4, "text_motion_weight": 0, "threads": 1}
    settings |= {"regularization_weight": 0, "lora": {"rank": 2}}
    settings |= {"train_dataset": {"type": "sprites", "clips": 6}, "tensorboard": None}
    settings |= {"ema_decay": None}
    return DenoiserTrainConfig(
        task="denoiser", base=model, log_dir=folder / "run", **{**settings, **keys}
    )
