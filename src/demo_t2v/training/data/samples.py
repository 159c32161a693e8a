"""Load denoiser samples from the feature cache, compute them on the fly, or stream them."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Any, NamedTuple

from demo_t2v.config import ConfigError
from demo_t2v.core.devices import process_device
from demo_t2v.core.launch import rank
from demo_t2v.data.clips.source import ClipSource
from demo_t2v.data.video.sampling import Shape
from demo_t2v.training.config import (
    DenoiserTrainConfig,
    FolderDataset,
    ShardsDataset,
    WebvidDataset,
)
from demo_t2v.training.data.features import (
    FeatureExtractor,
    latent_pixels,
    required_features,
)
from demo_t2v.training.data.order import ClipOrder
from demo_t2v.training.data.sample import Sample as Sample
from demo_t2v.training.data.sample import SampleSource as SampleSource
from demo_t2v.training.data.sample import extract
from demo_t2v.training.data.sample import sample_seed as sample_seed
from demo_t2v.training.data.sources import epoch_seed, open_source

_log = logging.getLogger(__name__)


class ClipSamples(NamedTuple):
    """Random access to the samples of one dataset."""

    shapes: Sequence[Shape | None]
    """Shape of each clip, or None for unused clips."""
    sample: Callable[[int, int], Sample]
    """Returns the sample for an epoch and a clip index."""
    of_same_video: Callable[[int], Iterable[int]] = lambda clip: (clip,)
    """Returns the indices of all clips from the same video as a given clip, including that clip."""


class OrderedSamples:
    """A stateless sample source that reads one or more datasets in the given order.

    `held_out` lists the (dataset, clip) indices that `order` excludes for validation.
    """

    def __init__(
        self,
        datasets: Sequence[ClipSamples],
        order: ClipOrder,
        held_out: Iterable[tuple[int, int]] = (),
    ) -> None:
        self._datasets, self._order = datasets, order
        self.in_buckets = order.in_buckets
        self.held_out = [datasets[dataset].sample(0, clip) for dataset, clip in held_out]

    def sample(self, number: int) -> Sample:
        """Return sample `number`."""
        dataset, epoch, clip = self._order(number)
        return self._datasets[dataset].sample(epoch, clip)

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        pass


def open_samples(config: DenoiserTrainConfig) -> SampleSource:
    """Open the sample source for a config.

    If the config uses a feature cache, call `feature_cache.prepare` first. Raises ConfigError for
    unsupported options and ClipError for unusable data.
    """
    if config.latents is not None:
        datasets = [_read_cached(dataset_config) for dataset_config in config.for_each_dataset()]
    else:
        extractor = FeatureExtractor(required_features(config))
        _check_computed(config, extractor)
        first = config.datasets[0]
        if isinstance(first, ShardsDataset):
            from demo_t2v.training.data.stream import stream_samples

            return stream_samples(config, first, extractor)
        datasets = [
            _compute(dataset_config, extractor) for dataset_config in config.for_each_dataset()
        ]
    shapes, held_out = hold_out(
        [dataset.shapes for dataset in datasets],
        config.validation_clips,
        [dataset.of_same_video for dataset in datasets],
    )
    weights = [dataset.weight for dataset in config.datasets]
    order = ClipOrder(config.seed, config.batch_size, shapes, weights)
    if order.in_buckets and rank() == 0:
        _log.warning("Clips per bucket (width x height x frames): %s", _describe(shapes))
    return OrderedSamples(datasets, order, held_out)


def hold_out(
    shapes: Sequence[Sequence[Shape | None]],
    count: int,
    of_same_video: Sequence[Callable[[int], Iterable[int]]] = (),
) -> tuple[Sequence[Sequence[Shape | None]], Sequence[tuple[int, int]]]:
    """Split off `count` validation clips, evenly spaced and independent of the seed.

    Other clips from the same videos, as found by `of_same_video`, are also excluded from training.

    Returns:
        `shapes` with the excluded clips set to None, and the (dataset, clip) indices of the
        validation clips.

    Raises:
        ConfigError: If no clips remain for training.
    """
    if not count:
        return shapes, []
    usable = [
        (dataset, clip)
        for dataset, clips in enumerate(shapes)
        for clip, shape in enumerate(clips)
        if shape is not None
    ]
    held_out = [usable[(2 * n + 1) * len(usable) // (2 * count)] for n in range(count)]
    rest = [[*clips] for clips in shapes]
    for dataset, clip in held_out:
        for same in (clip, *(of_same_video[dataset](clip) if of_same_video else ())):
            rest[dataset][same] = None
    if not any(shape is not None for clips in rest for shape in clips):
        raise ConfigError(
            f"validation_clips: Holding out {count} of {len(usable)} clips leaves none to train "
            f"on. Use a smaller value{' or add videos' * (count < len(usable))}."
        )
    return rest, held_out


def _describe(shapes: Iterable[Iterable[Shape | None]]) -> str:
    """Format the number of clips per shape, most frequent first."""
    counts = Counter(shape for shape in chain(*shapes) if shape is not None)
    return ", ".join(
        f"{count:,} of {width}x{height}x{frames}"
        for (frames, height, width), count in counts.most_common()
    )


def _read_cached(config: DenoiserTrainConfig) -> ClipSamples:
    """Open the cached samples of the config's single dataset, which are the same every epoch."""
    from demo_t2v.training.data.feature_cache import open_cache

    cache, pixels = open_cache(config), latent_pixels(config)
    shapes = {  # share one object per shape, as there may be millions of clips
        latents: Shape(latents[1], latents[2] * pixels, latents[3] * pixels)
        for latents in {*cache.shapes}
    }
    return ClipSamples(
        [shapes[latents] for latents in cache.shapes],
        lambda _, clip: Sample.of(*cache[clip]),
        cache.of_same_video,
    )


def _compute(config: DenoiserTrainConfig, extractor: FeatureExtractor) -> ClipSamples:
    """Open the config's single dataset with features computed on the fly."""
    (dataset,) = config.datasets
    assert not isinstance(dataset, ShardsDataset)
    if isinstance(dataset, FolderDataset | WebvidDataset):
        from demo_t2v.training.data.overview import look_at_videos
        from demo_t2v.training.data.videos import log_bad_videos, open_videos, split_videos

        videos = open_videos(config, dataset)
        log_bad_videos(videos.bad)
        look_at_videos(videos, config.base, config.num_steps * config.batch_size)
        clips = split_videos(videos)
        sample = compute_samples(clips, extractor, dataset.data_seed)
        return ClipSamples(clips.shapes(), sample, clips.of_same_video)
    source = open_source(config, dataset)
    shape = Shape(config.num_frames, config.resolution, config.resolution)
    sample = compute_samples(source, extractor, dataset.data_seed)
    return ClipSamples([shape] * len(source), sample)


def compute_samples(
    source: ClipSource, extractor: FeatureExtractor, data_seed: int
) -> Callable[[int, int], Sample]:
    """Return a function that computes the sample for an epoch and a clip index.

    Each epoch samples different clips from the videos. The first epoch matches the feature cache.
    """
    return lambda epoch, clip: extract(extractor, source.clip(clip, epoch_seed(data_seed, epoch)))


def _check_computed(config: DenoiserTrainConfig, extractor: FeatureExtractor) -> None:
    """Raise ConfigError for options that do not work without a feature cache."""
    streams = any(isinstance(dataset, ShardsDataset) for dataset in config.datasets)
    if streams and config.validation_clips:
        raise ConfigError(
            "validation_clips is not supported when streaming shards. Set it to 0, or cache the "
            "clips by setting latents."
        )
    if streams and len(config.datasets) > 1:
        raise ConfigError(
            "train_dataset: Streamed shards cannot be mixed with other datasets. Cache all "
            "datasets by setting latents."
        )
    if not config.num_workers:
        return
    if streams:
        raise ConfigError(
            "num_workers is not supported when streaming shards. Set it to 0 and use "
            "train_dataset.threads to decode in parallel."
        )
    on_gpu = [name for name, feature in extractor.features.items() if feature.uses_device]
    if on_gpu and process_device() != "cpu":
        raise ConfigError(
            "num_workers: Data loader workers cannot use the GPU, which is needed to compute "
            f"{', '.join(on_gpu)}. Set num_workers: 0, cache the features by setting latents, or, "
            "if only latents are affected, set encode_in_step: true."
        )
