"""What the first versions call otherwise: `open_samples` and `clip_descriptions` replace it."""

from __future__ import annotations

from collections.abc import Sequence

from demo_t2v.data.clips.segments import SegmentedClips
from demo_t2v.data.clips.source import ClipSource
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.sampling import Shape
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.chunks import Chunks, clip_descriptions
from demo_t2v.training.data.feature_cache import FeatureCache
from demo_t2v.training.data.features import FeatureExtractor
from demo_t2v.training.data.order import ClipOrder
from demo_t2v.training.data.samples import ClipSamples, OrderedSamples, Sample, compute_samples


def describe_clips(config: DenoiserTrainConfig, chunks: Chunks) -> str:
    """A text that differs where the clips differ."""
    return clip_descriptions(config, chunks)[0]


def clip_shapes(config: DenoiserTrainConfig, source: ClipSource) -> Sequence[Shape | None]:
    """The shape of each video's clips; None for those that are missing or bad."""
    if isinstance(source, VideoClips | SegmentedClips):
        return source.shapes()
    return [Shape(config.num_frames, config.resolution, config.resolution)] * len(source)


class EpochOrder:
    """The order of `count` clips: every epoch is another permutation."""

    def __init__(self, seed: int, count: int) -> None:
        self._order = ClipOrder(seed, 1, [["any shape"] * count])

    def __call__(self, number: int) -> tuple[int, int]:
        """The epoch and the clip of sample `number`."""
        _, epoch, clip = self._order(number)
        return epoch, clip


class CachedSamples(OrderedSamples):
    """Samples from the feature cache."""

    def __init__(self, cache: FeatureCache, seed: int) -> None:
        samples = ClipSamples([], lambda _, clip: Sample.of(*cache[clip]))
        super().__init__([samples], ClipOrder(seed, 1, [["any shape"] * len(cache)]))


class ComputedSamples(OrderedSamples):
    """Samples whose features are computed on access."""

    def __init__(
        self, source: ClipSource, extractor: FeatureExtractor, seed: int, data_seed: int
    ) -> None:
        samples = ClipSamples([], compute_samples(source, extractor, data_seed))
        super().__init__([samples], ClipOrder(seed, 1, [["any shape"] * len(source)]))
