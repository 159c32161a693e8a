"""Training tasks, which define the model, data and loss of each stage."""

from __future__ import annotations

import torch

from demo_t2v.training.config import (
    AnyTrainConfig,
    AutoencoderTrainConfig,
    ClipTrainConfig,
    DecoderTrainConfig,
    DenoiserTrainConfig,
    MotionEncoderTrainConfig,
    VaeDistillationTrainConfig,
)
from demo_t2v.training.networks import check_config
from demo_t2v.training.task import Task
from demo_t2v.training.tasks.autoencoder import AutoencoderTask
from demo_t2v.training.tasks.clip import ClipTask
from demo_t2v.training.tasks.denoiser import DenoiserTask
from demo_t2v.training.tasks.distillation import DistillationTask
from demo_t2v.training.tasks.synthetic.decoder import DecoderTask
from demo_t2v.training.tasks.synthetic.motion_encoder import MotionEncoderTask
from demo_t2v.training.tasks.synthetic.vae_distillation import VaeDistillationTask

__all__ = ["make_task"]


def make_task(config: AnyTrainConfig, requested: AnyTrainConfig | None = None) -> Task:
    """Create the task for a config, seeding new weights with `config.seed`.

    If the config uses a feature cache, call `prepare_feature_cache` first. `requested` is the
    config before its model names were resolved to folders, from which a LoRA names its base.
    Raises ConfigError if the config is invalid.
    """
    check_config(config)
    torch.manual_seed(config.seed)
    match config:
        case AutoencoderTrainConfig():
            return AutoencoderTask(config)
        case VaeDistillationTrainConfig():
            return VaeDistillationTask(config)
        case DecoderTrainConfig():
            return DecoderTask(config)
        case ClipTrainConfig():
            return ClipTask(config)
        case MotionEncoderTrainConfig():
            return MotionEncoderTask(config)
        case DenoiserTrainConfig(distillation=None):
            return DenoiserTask(config, getattr(requested, "base", None))
        case DenoiserTrainConfig():
            return DistillationTask(config, getattr(requested, "base", None))
