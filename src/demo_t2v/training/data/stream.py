"""The denoiser's training samples from a stream of shards."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from demo_t2v.config import ConfigError
from demo_t2v.core.launch import rank, world_size
from demo_t2v.data.clips.shards import ShardedClips
from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.data.errors import ClipError
from demo_t2v.training.config import DenoiserTrainConfig, ShardsDataset
from demo_t2v.training.data.features import FeatureExtractor
from demo_t2v.training.data.sample import Sample, extract
from demo_t2v.training.data.videos import log_bad_videos, open_stream


class StreamedSamples:
    """Samples of one process's part of a stream of shards; `world` is the number of processes.

    Numbers should rise: rank, rank + world, rank + 2 * world, ... Samples before the first number
    are read and skipped, unless a state was loaded.
    """

    held_out = ()

    def __init__(self, stream: ShardedClips, extractor: FeatureExtractor, world: int) -> None:
        self._stream, self._extractor, self._world = stream, extractor, world
        self._beginning = {"given": 0, "stream": stream.state_dict()}
        self._given = 0
        self._clips = self._all_clips()

    def sample(self, number: int) -> Sample:
        """Sample `number`."""
        index = number // self._world
        if index < self._given:
            self.load_state_dict(self._beginning)
        while self._given < index:
            next(self._clips)
        return extract(self._extractor, next(self._clips))

    def state_dict(self) -> dict[str, Any]:
        """The position after the last sample."""
        return {"given": self._given, "stream": self._stream.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue from a state."""
        self._clips = self._all_clips()
        self._given = state_dict["given"]
        self._stream.load_state_dict(state_dict["stream"])

    def _all_clips(self) -> Iterator[CaptionedClip]:
        """The rest of the stream's epoch and all later ones."""
        empty_epochs = 0
        while empty_epochs < 2:  # the rest of the first one may be empty
            empty_epochs += 1
            for clip in self._stream:
                empty_epochs = 0
                self._given += 1
                yield clip
        raise ClipError(f"{self._stream.bad.where}: no clip could be used")


def stream_samples(
    config: DenoiserTrainConfig, dataset: ShardsDataset, extractor: FeatureExtractor
) -> StreamedSamples:
    """The samples of this process. Raises ConfigError, ClipError."""
    world = world_size()
    if config.batch_size % world:
        raise ConfigError(
            f"batch_size: {config.batch_size} is no multiple of {world} processes, and each "
            "process reads as many samples from the shards"
        )
    stream = open_stream(config, dataset, dataset.folder, rank(), world)
    log_bad_videos(stream.bad)
    return StreamedSamples(stream, extractor, world)
