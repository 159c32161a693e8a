"""Training data API of early releases, superseded by `open_samples` and `compute_cache_keys`."""

from __future__ import annotations

from collections.abc import Sequence

from demo_t2v.data.clips.segments import SegmentedClips
from demo_t2v.data.clips.source import ClipSource
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.sampling import ClipShape
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.chunks import Chunks, compute_cache_keys
from demo_t2v.training.data.feature_cache import FeatureCache
from demo_t2v.training.data.features import FeatureExtractor
from demo_t2v.training.data.order import ClipOrder
from demo_t2v.training.data.samples import ClipSamples, OrderedSamples, Sample, make_sample_loader


def describe_clips(config: DenoiserTrainConfig, chunks: Chunks) -> str:
    """Return a string that identifies the set of training clips."""
    return compute_cache_keys(config, chunks)[0]


def clip_shapes(config: DenoiserTrainConfig, source: ClipSource) -> Sequence[ClipShape | None]:
    """Return the clip shape of each video, or None for a missing or corrupt video."""
    if isinstance(source, VideoClips | SegmentedClips):
        return source.get_clip_shapes()
    return [ClipShape(config.num_frames, config.resolution, config.resolution)] * len(source)


class EpochOrder:
    """A sampling order over `count` clips that is reshuffled every epoch."""

    def __init__(self, seed: int, count: int) -> None:
        self._order = ClipOrder(seed, 1, [["any shape"] * count])

    def __call__(self, number: int) -> tuple[int, int]:
        """Return the epoch and clip index of the sample at position `number` in the order."""
        _, epoch, clip = self._order(number)
        return epoch, clip


class CachedSamples(OrderedSamples):
    """Training samples that are read from the feature cache."""

    def __init__(self, cache: FeatureCache, seed: int) -> None:
        samples = ClipSamples([], lambda _, clip: Sample.from_features(*cache[clip]))
        super().__init__([samples], ClipOrder(seed, 1, [["any shape"] * len(cache)]))


class ComputedSamples(OrderedSamples):
    """Training samples whose features are computed on access."""

    def __init__(
        self, source: ClipSource, extractor: FeatureExtractor, seed: int, data_seed: int
    ) -> None:
        samples = ClipSamples([], make_sample_loader(source, extractor, data_seed))
        super().__init__([samples], ClipOrder(seed, 1, [["any shape"] * len(source)]))
