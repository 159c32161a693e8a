"""Prepare and open the feature cache, and encode again only what has changed.

A chunk is 500 rows of a dataset, or one shard. It has one file per feature, whose `ChunkMetadata`
records what the file was computed from. These rules apply to each chunk, in order:

| Rule | If | Then |
|---|---|---|
| 1 | a feature has no file, for example because a loss was turned on | that feature is encoded |
| 2 | a file is corrupt, or a newer release wrote it | the cache is refused |
| 3 | the clip settings, the models or the shards' names or sizes differ | the cache is refused |
| 4 | a file has no video in common with the chunk's rows | the cache is refused |
| 5 | a video is new, or has another size or content | all features are encoded |
| 6 | only captions changed | the text features are encoded |
| 7 | rows were added, removed, renamed or reordered | all features are encoded |
| 8 | an earlier reader or rule sampled other frames | the files that it wrote are encoded |
| 9 | another input changed (see below) | all features are encoded |
| 10 | a new feature would get other frames than an old one | the old feature is encoded too |
| 11 | encoding finds other replacements for unusable videos | all features are encoded |

The other inputs are the rows' time ranges, the video and row of a replacement from another chunk,
a shard's content, and the files of a custom or decoded dataset. A row that is added or removed
shifts all later rows, so rule 7 also applies to the later chunks. Rule 8 includes a video that
no longer counts as already cut, or does so only now (`range_changes`).

A video with the same folder, size and modification time counts as unchanged. Moving or copying the
whole dataset changes nothing, and neither does deleting a video, but adding a feature is refused if
it needs that video. In a dataset without a caption table, deleting a video also removes its row.

`CacheChecker.explain_staleness` applies rules 1 to 10, and `CacheWriter` prints the changes that it
names. Rule 11 is `CacheChecker.list_files_of_other_clips`. It may instead refuse the cache, and it
also deletes the features that this run does not use. For what the files of earlier releases do not
record, see `upgrades`.
"""

from __future__ import annotations

from itertools import product

from demo_t2v.core.errors import ConfigError
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from demo_t2v.training.data.cache_files import get_feature_path, read_metadata, retry_if_deleted
from demo_t2v.training.data.cache_ranks import complete_caches_once_per_node
from demo_t2v.training.data.cache_reader import FeatureCache
from demo_t2v.training.data.cache_staleness import CacheChecker
from demo_t2v.training.data.cache_writer import CacheWriter, OnClip


def prepare_feature_cache(config: AnyTrainConfig, on_clip: OnClip | None = None) -> None:
    """Compute any features that are missing from the cache.

    This function does nothing unless `config` is a denoiser training config.

    Rank 0 checks the dataset's files. On each machine, local rank 0 then encodes the clips while
    the other ranks wait. Raises the same errors as `cache_clip_features`.
    """
    if not isinstance(config, DenoiserTrainConfig) or config.latents is None:
        return
    complete_caches_once_per_node(config, on_clip)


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
    checker = CacheChecker(config)
    CacheWriter(config, checker).write_missing_features(on_clip)
    return _open_checked_cache(checker)


def open_cache(config: DenoiserTrainConfig) -> FeatureCache:
    """Open the cache of a single-dataset config. Raises ConfigError if the cache is incomplete."""
    checker = CacheChecker(config, is_checked=lambda _: True)
    # If the folder exists, another process may be about to write a missing file.
    read = retry_if_deleted(read_metadata) if checker.folder.exists() else read_metadata
    for number, name in product(checker.stale_chunks, checker.features):
        file = get_feature_path(checker.folder, number, name)
        try:
            read(file)
        except FileNotFoundError:
            raise ConfigError(
                f"The cache file {file} is missing. Run `demo-t2v data encode` to create it."
            ) from None
    return _open_checked_cache(checker)


def _open_checked_cache(checker: CacheChecker) -> FeatureCache:
    chunks = checker.chunks
    return FeatureCache(checker.folder, list(checker.features), len(chunks), chunks.num_clips)
