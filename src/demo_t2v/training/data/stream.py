"""Stream denoiser samples from WebDataset shards."""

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
    """Reads one rank's part of a shard stream. `world` is the number of processes.

    Samples should be requested in increasing order: rank, rank + world, rank + 2 * world, and so
    on. Unless a state was loaded, samples before the first requested one are read and discarded.
    """

    held_out = ()

    def __init__(self, stream: ShardedClips, extractor: FeatureExtractor, world: int) -> None:
        self._stream, self._extractor, self._world = stream, extractor, world
        self._initial_state = {"given": 0, "stream": stream.state_dict()}
        self._num_consumed = 0
        self._clips = self._all_clips()

    def sample(self, number: int) -> Sample:
        """Return sample `number`."""
        index = number // self._world
        if index < self._num_consumed:
            self.load_state_dict(self._initial_state)
        while self._num_consumed < index:
            next(self._clips)
        return extract(self._extractor, next(self._clips))

    def state_dict(self) -> dict[str, Any]:
        """Return the stream position after the most recent sample."""
        return {"given": self._num_consumed, "stream": self._stream.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Resume from a saved position."""
        self._clips = self._all_clips()
        self._num_consumed = state_dict["given"]
        self._stream.load_state_dict(state_dict["stream"])

    def _all_clips(self) -> Iterator[CaptionedClip]:
        """Yield the rest of the current epoch and then all following epochs."""
        empty_epochs = 0
        while empty_epochs < 2:  # the remainder of the first epoch may be empty
            empty_epochs += 1
            for clip in self._stream:
                empty_epochs = 0
                self._num_consumed += 1
                yield clip
        raise ClipError(f"{self._stream.bad.where} contains no usable clips.")


def stream_samples(
    config: DenoiserTrainConfig, dataset: ShardsDataset, extractor: FeatureExtractor
) -> StreamedSamples:
    """Open this rank's sample stream. Raises ConfigError or ClipError if that is not possible."""
    world = world_size()
    if config.batch_size % world:
        raise ConfigError(
            f"batch_size ({config.batch_size}) must be a multiple of the number of processes "
            f"({world}) when streaming shards."
        )
    stream = open_stream(config, dataset, dataset.folder, rank(), world)
    log_bad_videos(stream.bad)
    return StreamedSamples(stream, extractor, world)
