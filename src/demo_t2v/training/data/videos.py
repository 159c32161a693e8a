"""Open the video files or shards of `train_dataset`."""

from __future__ import annotations

import logging
import mmap
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from demo_t2v.data.clips.bad_videos import BadVideoTracker
from demo_t2v.data.clips.segments import SegmentedClips
from demo_t2v.data.clips.shards import ShardedClips
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.pairing import PairingOptions, pair_videos
from demo_t2v.training.config import (
    DenoiserTrainConfig,
    FileDatasetConfig,
    FolderDatasetConfig,
    ShardsDatasetConfig,
    WebvidDatasetConfig,
)
from demo_t2v.training.data.features import get_resolution_multiple

MAX_SPLIT_VIDEOS: Final = 2000
"""Long videos are split into clips only if the dataset has at most this many videos, because
splitting requires probing every video first."""
_log = logging.getLogger(__name__)


def open_videos(
    config: DenoiserTrainConfig, dataset: FolderDatasetConfig | WebvidDatasetConfig
) -> VideoClips:
    """Open a dataset defined by a caption table or by a folder of captioned videos."""
    videos, captions = get_dataset_paths(dataset)
    return VideoClips(
        captions,
        videos,
        frames=config.num_frames,
        fps=dataset.sample_fps,
        resolution=config.resolution,
        max_bad_share=dataset.max_bad_share,
        repeat_frames=dataset.repeat_frames,
        multiple=get_resolution_multiple(config) if dataset.aspect_ratio_buckets else 0,
        lengths=dataset.frame_buckets,
        split=splits_long_videos(dataset),
        path_column=dataset.path_column,
        caption_column=dataset.caption_column,
        default_caption=_get_default_caption(dataset),
    )


def list_videos(dataset: FolderDatasetConfig | WebvidDatasetConfig) -> VideoClips:
    """Pair a dataset's videos with their captions, without the settings for sampling clips."""
    videos, captions = get_dataset_paths(dataset)
    return VideoClips(
        captions,
        videos,
        path_column=dataset.path_column,
        caption_column=dataset.caption_column,
        default_caption=_get_default_caption(dataset),
    )


def _get_default_caption(dataset: FolderDatasetConfig | WebvidDatasetConfig) -> str | None:
    return dataset.caption if isinstance(dataset, FolderDatasetConfig) else None


def get_dataset_paths(dataset: FolderDatasetConfig | WebvidDatasetConfig) -> tuple[Path, Path]:
    """Return the paths of the video folder and the caption table.

    If no caption table is configured, both paths are the video folder.
    """
    if isinstance(dataset, FolderDatasetConfig):
        return dataset.folder, dataset.caption_source
    return dataset.video_dir, dataset.csv_path


def iter_captions(dataset: FolderDatasetConfig | WebvidDatasetConfig) -> Iterator[str]:
    """Yield every caption of a dataset, including those of missing videos."""
    videos, captions = get_dataset_paths(dataset)
    folder, table = (captions, None) if captions.is_dir() else (videos, captions)
    options = PairingOptions(
        dataset.path_column, dataset.caption_column, default_caption=_get_default_caption(dataset)
    )
    for pair in pair_videos(folder, table, options).pairs:
        yield from pair.captions
        if pair.content or pair.motion:
            yield f"{pair.content} {pair.motion}".strip()


def splits_long_videos(dataset: FileDatasetConfig) -> bool:
    """Return True if long videos in this dataset are split into several clips."""
    by_default = isinstance(dataset, FolderDatasetConfig)
    return by_default if dataset.split_videos is None else dataset.split_videos


def is_split_without_cache(source: VideoClips) -> bool:
    """Return True if a run without a feature cache splits the long videos of a dataset."""
    return source.split and len(source) <= MAX_SPLIT_VIDEOS


def split_videos(source: VideoClips) -> VideoClips | SegmentedClips:
    """Treat each segment of a long video as a separate clip, unless the dataset is too large."""
    if is_split_without_cache(source):
        return SegmentedClips(source)
    return source


def open_stream(
    config: DenoiserTrainConfig,
    dataset: ShardsDatasetConfig,
    shards: Path,
    rank: int = 0,
    world: int = 1,
) -> ShardedClips:
    """Open one rank's portion of a sharded dataset, given a shard folder or a single shard."""
    stream = ShardedClips(
        shards,
        frames=config.num_frames,
        fps=dataset.sample_fps,
        resolution=config.resolution,
        seed=dataset.data_seed,
        rank=rank,
        world_size=world,
        threads=dataset.threads,
        max_bad_share=dataset.max_bad_share,
        repeat_frames=dataset.repeat_frames,
    )
    if config.stills:  # only one frame of each clip is used
        stream.skips_photos = False
    return stream


class _BadVideoLog:
    """Logs each unusable video once, even if several workers encounter it."""

    def __init__(self) -> None:
        # Shared with forked workers: one flag byte per message checksum.
        self._logged = mmap.mmap(-1, 1 << 20)

    def __call__(self, line: str) -> None:
        slot = zlib.crc32(line.encode("utf-8", "replace")) % len(self._logged)
        if not self._logged[slot]:
            self._logged[slot] = 1
            _log.warning("Skipped %s", line, extra={"each": True})


def log_bad_videos(bad: BadVideoTracker) -> None:
    """Log a warning for every unusable video that is found from now on."""
    bad.on_bad = _BadVideoLog()
