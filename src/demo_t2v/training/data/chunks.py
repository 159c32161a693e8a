"""The clips of `train_dataset` in chunks, for the feature cache."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from demo_t2v.data.clips.bad_videos import BadVideos
from demo_t2v.data.clips.shards import shard_files
from demo_t2v.data.clips.source import CaptionedClip, ClipSource
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.training.config import (
    CustomDataset,
    DenoiserTrainConfig,
    FileDataset,
    ShardsDataset,
    SpritesDataset,
    ToysDataset,
    WebvidDataset,
)
from demo_t2v.training.data.features import side_multiple
from demo_t2v.training.data.sources import epoch_seed, open_source
from demo_t2v.training.data.videos import open_stream, splits

CHUNK: Final = 500
"""Clips in a chunk of the feature cache; a chunk of shards is one tar file."""
CAPTIONS: Final = "captions"
"""The key of a checksum of paths and captions among the versions of videos."""
PATHS: Final = "paths"
"""The key of a checksum of the paths alone."""


@dataclass(frozen=True)
class SourceChunks:
    """A data set in chunks of `CHUNK` videos, with all clips of each.

    The last chunk of an endless source is full, so that its files can serve a larger training.
    """

    source: ClipSource
    seed: int
    endless: bool

    @property
    def total(self) -> int | None:
        """Number of clips to train on; None: all that the chunks have."""
        return None if isinstance(self.source, VideoClips) else len(self.source)

    @property
    def bad(self) -> BadVideos | None:
        """The bad ones among videos; drawn clips have none."""
        return self.source.bad if isinstance(self.source, VideoClips) else None

    def __len__(self) -> int:
        return -(-len(self.source) // CHUNK)

    def clips(self, number: int, split: bool = True) -> Iterator[CaptionedClip]:
        """The clips of a chunk in the first epoch; a bad video is replaced by another one.

        Without `split`, a long video has one clip, too.
        """
        first, last = number * CHUNK, (number + 1) * CHUNK
        seed = epoch_seed(self.seed, 0)
        for index in range(first, last if self.endless else min(last, len(self.source))):
            if isinstance(self.source, VideoClips) and split:
                pieces = range(self.source.pieces(index))
                yield from (self.source.clip(index, seed, piece) for piece in pieces)
            else:
                yield self.source.clip(index, seed)

    def versions(self, number: int) -> dict[str, list[int]]:
        """Size and modification time of a chunk's videos, and checksums of its paths and captions.

        Only a caption table has them: `clip_descriptions` has all of other sources.
        """
        if not isinstance(self.source, VideoClips):
            return {}
        rows = range(number * CHUNK, min((number + 1) * CHUNK, len(self.source)))
        checksums = {
            CAPTIONS: [self.source.checksum(rows)],
            PATHS: [self.source.checksum(rows, captions=False)],
        }
        return checksums | self.source.versions(rows)


class ShardChunks:
    """Shards as chunks, one per tar file; bad videos are left out."""

    total = None
    """All clips are trained on."""

    def __init__(self, config: DenoiserTrainConfig, dataset: ShardsDataset) -> None:
        self._files = shard_files(dataset.folder)
        self._config, self._dataset = config, dataset
        self.bad = BadVideos(str(dataset.folder), dataset.max_bad_share)

    def __len__(self) -> int:
        return len(self._files)

    def clips(self, number: int, split: bool = True) -> Iterator[CaptionedClip]:  # noqa: ARG002
        """The clips of one file."""
        stream = open_stream(self._config, self._dataset, self._files[number])
        stream.bad = self.bad
        return iter(stream)

    def versions(self, number: int) -> dict[str, list[int]]:  # noqa: ARG002
        """Nothing: `clip_descriptions` has the sizes of the files."""
        return {}


Chunks = SourceChunks | ShardChunks
"""A data set's clips in chunks, which processes can encode in any order."""


def open_chunks(config: DenoiserTrainConfig) -> Chunks:
    """The only data set of a configuration in chunks. Raises ClipError, ConfigError."""
    (dataset,) = config.datasets
    if isinstance(dataset, ShardsDataset):
        return ShardChunks(config, dataset)
    endless = isinstance(dataset, SpritesDataset | ToysDataset)
    return SourceChunks(open_source(config, dataset), dataset.data_seed, endless)


_ALWAYS_DESCRIBED: Final = {
    *("type", "data_seed", "emphasis", "sample_fps", "folder", "source", "args"),
    *("video_dir", "path_column", "caption_column"),
}
"""Keys of a data set that its description has even where they have their defaults."""
_OF_PLACES: Final = {"folder", "video_dir", "path_column", "caption_column"}
"""Keys that say where videos and captions are, not what they are."""


def clip_descriptions(config: DenoiserTrainConfig, chunks: Chunks) -> tuple[str, ...]:
    """A text that differs where clips are cut differently, then those that earlier versions wrote.

    What the videos and captions are is not in it: see `Chunks.versions`. A key that a later version
    adds is not in it as long as it has its default, so that existing caches stay valid.
    """
    (dataset,) = config.datasets
    excluded = {"clips", "csv_path", "max_bad_share", "threads", "weight", "split_videos"}
    facts: dict[str, Any] = dataset.model_dump(mode="json", exclude=excluded)
    changed = dataset.model_dump(mode="json", exclude=excluded, exclude_defaults=True)
    facts = {key: facts[key] for key in facts if key in _ALWAYS_DESCRIBED or key in changed}
    if isinstance(dataset, FileDataset) and dataset.aspect_ratio_buckets:
        facts["multiple"] = side_multiple(config)
    match dataset:
        case ShardsDataset():
            files = shard_files(dataset.folder)
            facts["files"] = [(file.name, file.stat().st_size) for file in files]
        case CustomDataset():
            facts["videos"] = chunks.total
    earlier = [facts]
    if isinstance(dataset, SpritesDataset) and not dataset.poses:
        earlier.append(facts | {"poses": 0.0})  # as format 2 of the cache has it
    for key in ("folder", "video_dir"):
        if key in facts:  # caches of one place, which may be written in another way now
            earlier += [facts | {key: name} for name in _spellings(Path(facts[key]))]
    if isinstance(dataset, WebvidDataset):  # caches without checksums of the captions
        table = hashlib.sha256(dataset.csv_path.read_bytes()).hexdigest()
        earlier.append(facts | {"captions": table})
    present = {key: value for key, value in facts.items() if key not in _OF_PLACES}
    if isinstance(dataset, FileDataset):
        present["split_videos"] = splits(dataset)
    shape = [config.resolution, config.num_frames]
    return tuple(json.dumps([each, *shape], sort_keys=True) for each in (present, *earlier))


def _spellings(path: Path) -> list[str]:
    """The absolute path, and the one from the working directory if it is below."""
    whole, here = path.absolute(), Path.cwd()
    return [str(whole), *([str(whole.relative_to(here))] if whole.is_relative_to(here) else [])]
