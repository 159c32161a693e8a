"""Sample single captioned frames from any `train_dataset`, for the VAE and CLIP tasks."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from demo_t2v.core.errors import ConfigError
from demo_t2v.models.autoencoder import to_pixels
from demo_t2v.training.config import (
    DenoiserTrainConfig,
    ShardsDatasetConfig,
    SingleFrameTrainConfig,
)
from demo_t2v.training.data.features import FRAMES, FeatureExtractor
from demo_t2v.training.data.samples import (
    Sample,
    SampleSource,
    StreamedSamples,
    open_uncached_samples,
)
from demo_t2v.training.data.sources import open_stream

_DENOISER_OPTIONS: Final = ("aspect_ratio_buckets", "frame_buckets", "small_pictures")
"""Dataset options that depend on a trained VAE or produce clips of several shapes."""


def open_frame_samples(
    config: SingleFrameTrainConfig, all_shards: bool = False
) -> SampleSource | None:
    """Open `train_dataset` as a source of one-frame samples, or return None if it is not set.

    With `all_shards`, every rank streams the same samples as a single process would.
    """
    if (loading := make_frame_config(config)) is None:
        return None
    extractor = FeatureExtractor([FRAMES])
    if all_shards and isinstance(shards := loading.datasets[0], ShardsDatasetConfig):
        return StreamedSamples(open_stream(loading, shards, shards.folder), extractor, world=1)
    return open_uncached_samples(loading, extractor)


def make_frame_config(config: SingleFrameTrainConfig) -> DenoiserTrainConfig | None:
    """Return the config that loads one-frame clips, or None if `train_dataset` is not set.

    Raises ConfigError for dataset options that only the denoiser task supports.
    """
    if config.train_dataset is None:
        return None
    if "world" in config.model_fields_set:
        raise ConfigError("`world` cannot be combined with `train_dataset`. Remove one of them.")
    shared = ("log_dir", "seed", "num_steps", "batch_size", "lr", "num_workers", "resolution")
    loading = DenoiserTrainConfig(
        task="denoiser",
        autoencoder=Path(),  # raw frames need no models
        clip=Path(),
        train_dataset=config.train_dataset,
        num_frames=1,
        **{key: getattr(config, key) for key in shared},
    )
    for dataset in loading.datasets:
        for key in _DENOISER_OPTIONS:
            if getattr(dataset, key, False):
                raise ConfigError(
                    f"`train_dataset.{key}` is only supported by the denoiser task. Remove this "
                    "key."
                )
    return loading


def stack_frames(samples: Sequence[Sample]) -> Tensor:
    """Concatenate the frames of all samples into a tensor (B*F, 3, H, W) in [-1, 1]."""
    return to_pixels(torch.cat([sample.frames for sample in samples if sample.frames is not None]))
