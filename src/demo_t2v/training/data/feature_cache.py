"""On-disk feature cache, which stores one file per feature for each chunk of clips.

A cache file is written only if it is missing or if the videos or captions it was computed from have
changed.
"""

from __future__ import annotations

from itertools import product

from demo_t2v.core.errors import CommandStopped, ConfigError
from demo_t2v.core.launch import (
    get_local_rank,
    get_local_world_size,
    get_world_size,
)
from demo_t2v.core.messages import inform
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from demo_t2v.training.data.cache_files import (
    get_feature_path,
    read_metadata,
    retry_if_deleted,
)
from demo_t2v.training.data.cache_ranks import check_once
from demo_t2v.training.data.cache_reader import FeatureCache
from demo_t2v.training.data.cache_writer import CacheWriter, OnClip
from demo_t2v.training.data.sources import log_bad_videos
from demo_t2v.training.distributed.store import STOPPED, RankMessages, get_node_name


def prepare_feature_cache(config: AnyTrainConfig, on_clip: OnClip | None = None) -> None:
    """Compute any features that are missing from the cache.

    This function does nothing unless `config` is a denoiser training config.

    Rank 0 checks the dataset's files. On each machine, local rank 0 then encodes the clips while
    the other ranks wait. Raises the same errors as `cache_clip_features`.
    """
    if not isinstance(config, DenoiserTrainConfig) or config.latents is None:
        return
    messages, node_is_done = RankMessages(), f"done/{get_node_name()}"
    if get_local_rank() != 0 and get_world_size() > 1:
        if not messages.receive(node_is_done):
            raise CommandStopped(STOPPED)
        return
    is_done = False
    try:
        _complete_caches(config, messages, on_clip)
        is_done = True
    finally:
        messages.send(node_is_done, is_done)


def _complete_caches(
    config: DenoiserTrainConfig, messages: RankMessages, on_clip: OnClip | None
) -> None:
    for cache in [check_once(c, n, messages) for n, c in enumerate(config.split_by_dataset())]:
        if cache.chunks.bad is not None and cache.incomplete:
            log_bad_videos(cache.chunks.bad)
        if get_local_world_size() > 1 and len(cache.incomplete) > 1:
            inform(
                "Only one process per node encodes the clips, so any other GPUs are idle. To use "
                "them, first run one `demo-t2v data encode` process per GPU, each with its own "
                "CUDA_VISIBLE_DEVICES."
            )
        cache.write_missing_features(on_clip)


def cache_clip_features(config: DenoiserTrainConfig, on_clip: OnClip | None = None) -> FeatureCache:
    """Compute the missing features for a single-dataset config and return the cache.

    If encoding was interrupted, it continues where it left off. Several processes can fill the same
    cache at once, because each process works through the chunks in its own random order.

    Args:
        config: Training config with one dataset and `latents` set.
        on_clip: Called with each clip after it has been encoded.

    Raises:
        ConfigError: If the cache was built from different clips or models.
        ClipError: If too many clips are unusable.
    """
    cache = CacheWriter(config)
    cache.write_missing_features(on_clip)
    return cache.open()


def open_cache(config: DenoiserTrainConfig) -> FeatureCache:
    """Open the cache of a single-dataset config. Raises ConfigError if the cache is incomplete."""
    cache = CacheWriter(config, is_checked=lambda _: True)
    read = retry_if_deleted(read_metadata) if cache.folder.exists() else read_metadata
    for number, name in product(cache.incomplete, cache.made_by):
        file = get_feature_path(cache.folder, number, name)
        try:
            read(file)
        except FileNotFoundError:
            raise ConfigError(
                f"The cache file {file} is missing. Run `demo-t2v data encode` to create it."
            ) from None
    return cache.open()
