"""The videos of `train_dataset`, from files or as a stream of shards."""

from __future__ import annotations

import logging
import mmap
import zlib
from pathlib import Path
from typing import Any, Final

from demo_t2v.data.clips.bad_videos import BadVideos
from demo_t2v.data.clips.segments import SegmentedClips
from demo_t2v.data.clips.shards import ShardedClips
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.training.config import (
    DenoiserTrainConfig,
    FileDataset,
    FolderDataset,
    ShardsDataset,
    WebvidDataset,
)
from demo_t2v.training.data.features import side_multiple

MAX_SPLIT_VIDEOS: Final = 2000
"""Videos that are measured before a training to number their clips."""
_log = logging.getLogger(__name__)


def open_videos(config: DenoiserTrainConfig, dataset: FolderDataset | WebvidDataset) -> VideoClips:
    """The videos of a caption table, or of a folder with captions."""
    columns: dict[str, Any] = {}
    if isinstance(dataset, FolderDataset):
        captions = videos = dataset.folder
    else:
        captions, videos = dataset.csv_path, dataset.video_dir
        columns = {"path_column": dataset.path_column, "caption_column": dataset.caption_column}
    return VideoClips(
        captions,
        videos,
        frames=config.num_frames,
        fps=dataset.sample_fps,
        resolution=config.resolution,
        max_bad_share=dataset.max_bad_share,
        repeat_frames=dataset.repeat_frames,
        multiple=side_multiple(config) if dataset.aspect_ratio_buckets else 0,
        lengths=dataset.frame_buckets,
        split=splits(dataset),
        **columns,
    )


def splits(dataset: FileDataset) -> bool:
    """Whether long videos give several clips."""
    by_default = isinstance(dataset, FolderDataset)
    return by_default if dataset.split_videos is None else dataset.split_videos


def split_videos(source: VideoClips) -> VideoClips | SegmentedClips:
    """The source with a number for each clip of a long video, unless it has too many videos."""
    if source.split and len(source) <= MAX_SPLIT_VIDEOS:
        return SegmentedClips(source)
    return source


def open_stream(
    config: DenoiserTrainConfig, dataset: ShardsDataset, shards: Path, rank: int = 0, world: int = 1
) -> ShardedClips:
    """The part of process `rank` of `world` of a folder of shards, or of one shard."""
    return ShardedClips(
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


class _BadVideoLog:
    """Logs the line of each bad video once, whichever worker process meets it."""

    def __init__(self) -> None:
        # Shared with forked processes: a byte for each checksum of a line.
        self._logged = mmap.mmap(-1, 1 << 20)

    def __call__(self, line: str) -> None:
        place = zlib.crc32(line.encode("utf-8", "replace")) % len(self._logged)
        if not self._logged[place]:
            self._logged[place] = 1
            _log.warning("left out %s", line, extra={"each": True})


def log_bad_videos(bad: BadVideos) -> None:
    """From now on, log each bad video."""
    bad.on_bad = _BadVideoLog()
