"""The denoiser's training samples: from the feature cache, computed on access, or streamed."""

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
    """The samples of a data set with random access."""

    shapes: Sequence[Shape | None]
    """The shape of each clip; None: it is not used."""
    sample: Callable[[int, int], Sample]
    """The sample of a clip, from the number of its epoch and its own number."""
    of_same_video: Callable[[int], Iterable[int]] = lambda clip: (clip,)
    """The numbers of all clips of a clip's video, itself included; they show the same things."""


class OrderedSamples:
    """The samples of one or several data sets in the order of their clips; it has no state.

    `held_out` has the data set and the number of each clip that `order` leaves out for validation.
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
        """Sample `number`."""
        dataset, epoch, clip = self._order(number)
        return self._datasets[dataset].sample(epoch, clip)

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        pass


def open_samples(config: DenoiserTrainConfig) -> SampleSource:
    """The samples of a training. Feature caches must be complete (`feature_cache.prepare`).

    Raises ConfigError and ClipError.
    """
    if config.latents is not None:
        datasets = [_read_cached(each) for each in config.for_each_dataset()]
    else:
        extractor = FeatureExtractor(required_features(config))
        _check_computed(config, extractor)
        first = config.datasets[0]
        if isinstance(first, ShardsDataset):
            from demo_t2v.training.data.stream import stream_samples

            return stream_samples(config, first, extractor)
        datasets = [_compute(each, extractor) for each in config.for_each_dataset()]
    shapes, held_out = hold_out(
        [dataset.shapes for dataset in datasets],
        config.validation_clips,
        [dataset.of_same_video for dataset in datasets],
    )
    weights = [dataset.weight for dataset in config.datasets]
    order = ClipOrder(config.seed, config.batch_size, shapes, weights)
    if order.in_buckets and rank() == 0:
        _log.warning("clips in buckets of width x height x frames: %s", _describe(shapes))
    return OrderedSamples(datasets, order, held_out)


def hold_out(
    shapes: Sequence[Sequence[Shape | None]],
    count: int,
    of_same_video: Sequence[Callable[[int], Iterable[int]]] = (),
) -> tuple[Sequence[Sequence[Shape | None]], Sequence[tuple[int, int]]]:
    """The shapes of the clips to train on, and the data set and number of `count` other clips.

    These are evenly spaced among all clips, whatever the seed. Other clips of their videos are not
    trained on, either: `of_same_video` finds them in each data set. Raises ConfigError if none is
    left.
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
            f"validation_clips: {count} of {len(usable)} clips leave none to train on; write fewer"
            + ", or add videos" * (count < len(usable))
        )
    return rest, held_out


def _describe(shapes: Iterable[Iterable[Shape | None]]) -> str:
    """The number of clips of each shape, the most frequent first."""
    counts = Counter(shape for shape in chain(*shapes) if shape is not None)
    return ", ".join(
        f"{count:,} of {width}x{height}x{frames}"
        for (frames, height, width), count in counts.most_common()
    )


def _read_cached(config: DenoiserTrainConfig) -> ClipSamples:
    """The samples of the only data set of a configuration, the same in each epoch."""
    from demo_t2v.training.data.feature_cache import open_cache

    cache, pixels = open_cache(config), latent_pixels(config)
    shapes = {  # one object for all clips of a shape: there may be millions
        latents: Shape(latents[1], latents[2] * pixels, latents[3] * pixels)
        for latents in {*cache.shapes}
    }
    return ClipSamples(
        [shapes[latents] for latents in cache.shapes],
        lambda _, clip: Sample.of(*cache[clip]),
        cache.of_same_video,
    )


def _compute(config: DenoiserTrainConfig, extractor: FeatureExtractor) -> ClipSamples:
    """The samples of the only data set of a configuration, computed on access."""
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
    """The function that cuts and computes the sample of an epoch and a clip.

    Every epoch cuts other clips from the videos; those of the first epoch are the cache's.
    """
    return lambda epoch, clip: extract(extractor, source.clip(clip, epoch_seed(data_seed, epoch)))


def _check_computed(config: DenoiserTrainConfig, extractor: FeatureExtractor) -> None:
    """Raise ConfigError for what cannot be computed during the training."""
    streams = any(isinstance(dataset, ShardsDataset) for dataset in config.datasets)
    if streams and config.validation_clips:
        raise ConfigError(
            "validation_clips: cannot be held out of a stream of shards; write 0, or cache the "
            "clips in a folder, latents"
        )
    if streams and len(config.datasets) > 1:
        raise ConfigError(
            "train_dataset: shards are a stream, which cannot be mixed with other data sets; cache "
            "all of them in a folder, latents"
        )
    if not config.num_workers:
        return
    if streams:
        raise ConfigError(
            "num_workers: a stream of shards has one reader a process; write 0, and "
            "train_dataset.threads for more"
        )
    on_gpu = [name for name in extractor.features if name not in ("frames", "tokens")]
    if on_gpu and process_device() != "cpu":
        raise ConfigError(
            f"num_workers: workers cannot use the GPU, which computes {', '.join(on_gpu)}; write "
            "encode_in_step: true for latents, or cache all of them in a folder, latents"
        )
