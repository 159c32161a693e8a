"""A cache of features on disk: one file for each feature of each chunk of clips.

Missing files are computed, and those of a chunk whose videos or captions changed; others are not
touched.
"""

from __future__ import annotations

import bisect
import hashlib
import json
import logging
import random
import time
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate, chain
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from demo_t2v.config import ConfigError
from demo_t2v.core.atomic_io import atomic_write, make_folder
from demo_t2v.core.launch import local_rank
from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.data.errors import ClipError
from demo_t2v.data.folder import first_few
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from demo_t2v.training.data.chunks import CAPTIONS, PATHS, clip_descriptions, open_chunks
from demo_t2v.training.data.features import FeatureExtractor, required_features
from demo_t2v.training.data.overview import look_at_videos
from demo_t2v.training.data.video_versions import VideoVersions
from demo_t2v.training.data.videos import log_bad_videos
from demo_t2v.training.networks import check_config

POLL_SECONDS = 0.5
_log = logging.getLogger(__name__)
_OPEN_FILES: Final = 4096
"""Files that are mapped into memory at once; Linux allows a process 65,530 of them."""
OnClip = Callable[[CaptionedClip], None]


class FeatureCache:
    """The cached clips of a folder; tensors are read from memory-mapped files on access.

    `names` are the features to read and `total` is the number of clips; None: all in the files.
    `shapes` has the shape of each clip's latents.
    """

    def __init__(self, folder: Path, names: list[str], chunks: int, total: int | None) -> None:
        self._folder, self._names = folder, names
        shapes = [_shapes(feature_file(folder, number, "latents")) for number in range(chunks)]
        self._ends = list(accumulate(map(len, shapes)))
        self.shapes = [*chain(*shapes)][:total]
        self._total = len(self.shapes)
        if not self._total:
            raise ClipError(f"{folder}: no clip could be used")
        self._slices: dict[tuple[int, str], Sequence[Any]] = {}
        self._captions: dict[int, list[str]] = {}

    def __len__(self) -> int:
        return self._total

    def __getitem__(self, index: int) -> tuple[str, dict[str, Tensor]]:
        """A clip's caption and its features by name, in the precision of the files."""
        chunk, row = self._place(index)
        features = {name: self._rows(chunk, name)[row][:] for name in self._names}
        return self._captions[chunk][row], features

    def of_same_video(self, index: int) -> list[int]:
        """The numbers of all clips of a clip's video. Those of earlier versions have one clip."""
        chunk, row = self._place(index)
        metadata = _metadata(feature_file(self._folder, chunk, "tokens"))
        names = json.loads(metadata.get("videos_of_clips", "[]"))
        if not names:
            return [index]
        return [index - row + other for other, name in enumerate(names) if name == names[row]]

    def _place(self, index: int) -> tuple[int, int]:
        """The chunk of a clip, and its number there."""
        if not 0 <= index < self._total:
            raise IndexError(f"there is no clip {index} of {self._total}")
        chunk = bisect.bisect_right(self._ends, index)
        return chunk, index - (self._ends[chunk - 1] if chunk else 0)

    def _rows(self, chunk: int, name: str) -> Sequence[Any]:
        """The tensors of a feature, which are read when they are sliced."""
        if (chunk, name) not in self._slices:
            if len(self._slices) == _OPEN_FILES:
                del self._slices[next(iter(self._slices))]  # the oldest
            with safe_open(feature_file(self._folder, chunk, name), framework="pt") as stored:
                names = _tensors(stored, name)
                slices = [stored.get_slice(each) for each in names]
                self._slices[chunk, name] = slices[0] if names == [name] else slices
                if name == "tokens":
                    self._captions[chunk] = json.loads(stored.metadata()["captions"])
        return self._slices[chunk, name]


class _Cache:
    """The files that a training needs in its folder `latents`.

    Those of earlier videos count as missing, unless `any_videos`. Raises ConfigError when files
    there were made from other clips or networks.
    """

    def __init__(self, config: DenoiserTrainConfig, *, any_videos: bool = False) -> None:
        if config.latents is None:
            raise ConfigError("latents: is missing, the folder of the feature cache")
        check_config(config)
        if config.encode_in_step:
            raise ConfigError(
                "encode_in_step: the clips in latents are encoded before; leave one out"
            )
        self.folder, self._base, self._any_videos = config.latents, config.base, any_videos
        self.chunks = open_chunks(config)
        self.extractor = FeatureExtractor(required_features(config))
        clips = clip_descriptions(config, self.chunks)
        self.made_by = {
            name: [_hash(f"{each} {feature.depends_on}") for each in clips]
            for name, feature in self.extractor.features.items()
        }
        """For each feature the hash of what it depends on, then those of earlier versions."""
        self._videos = VideoVersions(self.chunks)
        self.changed: dict[str, None] = {}
        """The videos that were added or replaced, and `captions` or `paths`."""
        self.incomplete = [number for number in range(len(self.chunks)) if self.missing(number)]

    def missing(self, number: int) -> list[str]:
        """The features of a chunk that have no file yet, or one of earlier videos."""
        versions = {} if self._any_videos else self.chunks.versions(number)
        missing = []
        for name in self.made_by:
            file = feature_file(self.folder, number, name)
            changed = self._changes(file, name, versions) if file.exists() else []
            if changed or not file.exists():
                missing.append(name)
            self.changed |= dict.fromkeys(changed)
        return missing

    def _changes(self, file: Path, name: str, versions: Mapping[str, list[int]]) -> list[str]:
        """What changed since a file was written. Raises ConfigError for one of other clips."""
        metadata, changes = _metadata(file), None
        if metadata.get("made_by") in self.made_by[name]:
            of_caption = self.extractor.features[name].of_caption
            changes = self._videos.changes(versions, metadata, of_caption)
        if changes is None:
            raise ConfigError(
                f"{file}: made from other clips or another network than the configuration names; "
                f"delete {self.folder}, or name another folder in latents"
            )
        return changes

    def complete(self, on_clip: OnClip | None) -> None:
        """Compute and write all missing features."""
        make_folder(self.folder)
        if self.incomplete:  # else no video is needed
            look_at_videos(self.chunks, self._base)
        if self.changed:
            _log.warning(
                "%s: changed since, and encoded again with their chunks: %s",
                self.folder,
                first_few(list(self.changed)),
            )
        for number in random.sample(self.incomplete, len(self.incomplete)):
            if missing := self.missing(number):  # another process may have written them
                self.encode(number, missing, on_clip)

    def encode(self, number: int, names: list[str], on_clip: OnClip | None) -> None:
        """Compute and write features of one chunk; each file is written atomically."""
        made_from, version = self._videos.metadata(number), self._version(number, names)
        captions: list[str] = []
        videos: list[str] = []
        features: list[dict[str, Tensor]] = []
        for clip in self.chunks.clips(number, split=version == 0):
            features.append(self.extractor(clip, names))
            captions.append(clip.caption)
            videos.append(clip.key)
            if on_clip:
                on_clip(clip)
        if "tokens" not in names:
            self._check_captions(feature_file(self.folder, number, "tokens"), captions)
        for name in sorted(names, key="tokens".__ne__):  # first the captions, for the check
            metadata = {"made_by": self.made_by[name][version], **made_from}
            if name == "tokens":
                metadata["captions"] = json.dumps(captions)
                metadata["videos_of_clips"] = json.dumps(videos)
            tensors = [each[name] for each in features]
            if len({tensor.shape for tensor in tensors}) > 1:
                named = {f"{name}.{row}": tensor for row, tensor in enumerate(tensors)}
            else:
                named = {name: torch.stack(tensors) if tensors else torch.empty(0)}
            file = feature_file(self.folder, number, name)
            with atomic_write(file) as partial:
                save_file(named, partial, metadata=metadata)

    def _version(self, number: int, names: list[str]) -> int:
        """The description that the chunk's other files have; 0: the present one, or no files.

        Those of earlier versions have one clip of each video, and so do features that are added.
        """
        for name in self.made_by.keys() - {*names}:
            made_by = _metadata(feature_file(self.folder, number, name))["made_by"]
            return self.made_by[name].index(made_by)
        return 0

    def _check_captions(self, file: Path, captions: list[str]) -> None:
        """Raise ConfigError where the features of `file` are those of other clips than now.

        Clips are replaced by others while their videos are missing.
        """
        if json.loads(_metadata(file)["captions"]) != captions:
            raise ConfigError(
                f"{file}: has other clips than there are now, since videos were added or removed; "
                f"delete {self.folder}, or name another folder in latents"
            )

    def open(self) -> FeatureCache:
        return FeatureCache(self.folder, list(self.made_by), len(self.chunks), self.chunks.total)


def prepare(config: AnyTrainConfig, on_clip: OnClip | None = None) -> None:
    """Encode what the feature caches of a denoiser's training lack; other trainings need nothing.

    On each machine the first process encodes and the others wait. Raises as `encode_clips` does.
    """
    if not isinstance(config, DenoiserTrainConfig) or config.latents is None:
        return
    for cache in [_Cache(each) for each in config.for_each_dataset()]:
        if local_rank() == 0:
            if cache.chunks.bad is not None:
                log_bad_videos(cache.chunks.bad)
            cache.complete(on_clip)
            continue
        for number in cache.incomplete:
            while cache.missing(number):  # no barrier: it would time out during a long encoding
                time.sleep(POLL_SECONDS)


def encode_clips(config: DenoiserTrainConfig, on_clip: OnClip | None = None) -> FeatureCache:
    """Compute the missing features of the only data set in `latents`; returns the cache.

    An interrupted encoding continues. Several processes may encode at once: each has a random
    order of chunks. `on_clip` is called for each encoded clip. Raises ConfigError for a folder of
    other clips or networks, ClipError for bad clips.
    """
    cache = _Cache(config)
    cache.complete(on_clip)
    return cache.open()


def open_cache(config: DenoiserTrainConfig) -> FeatureCache:
    """The complete cache of the only data set. Raises ConfigError if clips are not encoded yet."""
    cache = _Cache(config, any_videos=True)
    for number in cache.incomplete:
        file = feature_file(cache.folder, number, cache.missing(number)[0])
        raise ConfigError(f"{file}: is missing; encode the clips with demo-t2v data encode")
    return cache.open()


def cached_videos(folder: Path) -> dict[str, int]:
    """The sizes in bytes of the videos in a cache's first chunk; none where there is no cache."""
    files = sorted(folder.glob(feature_file(Path(), 0, "*").name))
    videos = json.loads(_metadata(files[0]).get("videos", "{}")) if files else {}
    return {video: facts[0] for video, facts in videos.items() if video not in (CAPTIONS, PATHS)}


def feature_file(folder: Path, number: int, name: str) -> Path:
    """The file of one feature of chunk `number`."""
    return folder / f"{number:05d}.{name}.safetensors"


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _metadata(file: Path) -> dict[str, str]:
    try:
        with safe_open(file, framework="pt") as stored:
            return stored.metadata() or {}
    except SafetensorError:
        raise ConfigError(f"{file}: is damaged; delete it") from None


def _tensors(stored: Any, name: str) -> list[str]:
    """The tensors of a file: one of all clips, or one for each where their shapes differ."""
    names = stored.keys()
    return [name] if name in names else [f"{name}.{row}" for row in range(len(names))]


def _shapes(file: Path) -> list[tuple[int, ...]]:
    """The shape of each clip's latents."""
    with safe_open(file, framework="pt") as stored:
        names = _tensors(stored, "latents")
        shapes = [tuple(stored.get_slice(name).get_shape()) for name in names]
    if names != ["latents"]:
        return shapes
    ((count, *shape),) = shapes
    return [tuple(shape)] * count
