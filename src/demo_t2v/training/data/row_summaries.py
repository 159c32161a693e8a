"""Tell the user before the first step how many rows of each dataset are trained on."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import lru_cache, partial

from demo_t2v.core.launch import get_rank
from demo_t2v.core.messages import inform
from demo_t2v.data.clips.summary import format_summary, sample_row_counts
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.sampling import ClipShape
from demo_t2v.training.config import DenoiserTrainConfig, FileDatasetConfig
from demo_t2v.training.data.cache_files import read_clips, retry_if_deleted
from demo_t2v.training.data.cache_staleness import CacheChecker
from demo_t2v.training.data.chunks import ShardChunks, SourceChunks
from demo_t2v.training.data.clip_lists import list_cached_clips, list_source_clips
from demo_t2v.training.data.holdout import ClipList, hold_out_clips
from demo_t2v.training.data.sources import get_dataset_name


def log_row_summary(
    videos: VideoClips,
    held_out: Collection[str] | None,
    is_cached: Callable[[int], bool] = lambda _: False,
) -> None:
    """Log a dataset's summary on rank 0. See `sample_row_counts` for the arguments."""
    if get_rank() == 0:
        summary = format_summary(videos, sample_row_counts(videos, held_out, is_cached))
        inform(f"{videos.bad.where}: {summary}")


def log_held_out_clips(
    config: DenoiserTrainConfig,
    datasets: Sequence[ClipList],
    remaining: Sequence[Sequence[ClipShape | None]],
) -> None:
    """Log what `hold_out_clips` has left of each dataset, unless that was told before encoding."""
    for dataset, clips, shapes in zip(config.datasets, datasets, remaining, strict=True):
        has_rows = isinstance(dataset, FileDatasetConfig)
        if has_rows and clips.holdout and clips.holdout.videos:
            log_row_summary(clips.holdout.videos, clips.held_out_videos)
        elif config.validation_clips and not (has_rows and _can_predict_holdout(config)):
            held = shapes.count(None)
            counts = f"{len(shapes) - held:,} trained, {held:,} held out"
            inform(f"{get_dataset_name(dataset)}: {len(shapes):,} clips: {counts}")


def log_summaries_before_encoding(
    config: DenoiserTrainConfig, checkers: Sequence[CacheChecker]
) -> None:
    """Log the summary of each dataset of video files, given the state of its feature cache."""
    with_rows = [checker for checker in checkers if checker.chunks.videos is not None]
    if get_rank() != 0 or not with_rows:
        return
    for checker in with_rows:
        if checker.stale_chunks and checker.chunks.videos:
            checker.chunks.videos.describe_missing()  # raises if there is nothing to hold out
    held_out = _predict_held_out_videos(config, checkers)
    for checker, keys in zip(checkers, held_out, strict=True):
        if isinstance(chunks := checker.chunks, SourceChunks) and chunks.videos:
            log_row_summary(chunks.videos, keys, _make_cache_lookup(checker, chunks))


def _can_predict_holdout(config: DenoiserTrainConfig) -> bool:
    """Return False if there are shards, whose usable clips are counted only by encoding them."""
    return all(dataset.type != "shards" for dataset in config.datasets)


def _predict_held_out_videos(
    config: DenoiserTrainConfig, checkers: Sequence[CacheChecker]
) -> Sequence[Collection[str] | None]:
    """Return the keys of each dataset's validation videos, or None if they are unknown."""
    if not config.validation_clips:
        return [()] * len(checkers)
    if not _can_predict_holdout(config):
        return [None] * len(checkers)
    datasets = []
    for item, checker in zip(config.split_by_dataset(), checkers, strict=True):
        chunks = checker.chunks
        assert not isinstance(chunks, ShardChunks)
        if chunks.videos is None:
            datasets.append(list_source_clips(item, chunks.source))
        else:
            datasets.append(list_cached_clips(chunks, partial(_read_cached_videos, checker)))
    hold_out_clips(datasets, config.validation_clips)
    return [clips.held_out_videos for clips in datasets]


@retry_if_deleted
def _read_cached_videos(checker: CacheChecker, number: int) -> Sequence[str] | None:
    """Return the video of each clip in a chunk, or None if the chunk must be encoded."""
    return None if number in checker.stale_chunks else read_clips(checker.folder, number).videos


def _make_cache_lookup(checker: CacheChecker, chunks: SourceChunks) -> Callable[[int], bool]:
    """Return a function that tells whether a row's video is in a chunk that is up to date."""
    videos, chunk_size = chunks.videos, len(chunks.get_rows(0))
    assert videos is not None

    @lru_cache(1)  # the rows are looked up in order
    def read_chunk(number: int) -> set[str]:
        return set(_read_cached_videos(checker, number) or ())

    return lambda row: videos.get_display_name(row) in read_chunk(row // chunk_size)
