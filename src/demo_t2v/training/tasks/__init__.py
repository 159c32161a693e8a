"""Training tasks, which define the model, data and loss of each stage."""

from __future__ import annotations

import torch

from demo_t2v.training.config import (
    AnyTrainConfig,
    AutoencoderTrainConfig,
    ClipTrainConfig,
    DecoderTrainConfig,
    DenoiserTrainConfig,
    LargerAutoencoderTrainConfig,
    MotionEncoderTrainConfig,
)
from demo_t2v.training.networks import check_config
from demo_t2v.training.task import Task

__all__ = ["make_task"]


def make_task(config: AnyTrainConfig) -> Task:
    """Create the task for a config, seeding new weights with `config.seed`.

    If the config uses a feature cache, call `demo_t2v.training.data.feature_cache.prepare` first.
    Only the selected task's module is imported. Raises ConfigError if the config is invalid.
    """
    check_config(config)
    torch.manual_seed(config.seed)
    match config:
        case AutoencoderTrainConfig():
            from demo_t2v.training.tasks.autoencoder import AutoencoderTask

            return AutoencoderTask(config)
        case LargerAutoencoderTrainConfig():
            from demo_t2v.training.tasks.larger_autoencoder import LargerAutoencoderTask

            return LargerAutoencoderTask(config)
        case DecoderTrainConfig():
            from demo_t2v.training.tasks.decoder import DecoderTask

            return DecoderTask(config)
        case ClipTrainConfig():
            from demo_t2v.training.tasks.clip import ClipTask

            return ClipTask.prepare(config)
        case MotionEncoderTrainConfig():
            from demo_t2v.training.tasks.motion_encoder import MotionEncoderTask

            return MotionEncoderTask(config)
        case DenoiserTrainConfig(distillation=None):
            from demo_t2v.training.tasks.denoiser import DenoiserTask

            return DenoiserTask(config)
        case DenoiserTrainConfig():
            from demo_t2v.training.tasks.distillation import DistillationTask

            return DistillationTask(config)
