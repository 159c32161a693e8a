"""On-disk feature cache, which stores one file per feature for each chunk of clips.

A cache file is written only if it is missing or if the videos or captions it was computed from have
changed.
"""

from __future__ import annotations

import bisect
import errno
import json
import logging
import random
import re
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, wraps
from itertools import accumulate, chain, product
from pathlib import Path
from typing import Any, Final, ParamSpec, TypeVar

from safetensors import SafetensorError, safe_open
from torch import Tensor

from demo_t2v.core.atomic_io import check_free_space, get_free_space, make_folder
from demo_t2v.core.errors import ClipError, CommandStopped, ConfigError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.launch import (
    get_local_rank,
    get_local_world_size,
    get_rank,
    get_world_size,
    is_multi_node,
)
from demo_t2v.core.messages import format_bytes, format_examples, inform
from demo_t2v.core.operating_system import LOCKS_OPEN_FILES
from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.data.pairing.pairs import choose_caption
from demo_t2v.training.config import AnyTrainConfig, DenoiserTrainConfig
from demo_t2v.training.data.chunk_encoder import (
    ALTERNATIVES,
    PART_SIZE,
    ChunkEncoder,
    PartialFeature,
    list_part_folders,
)
from demo_t2v.training.data.chunks import CAPTIONS, PATHS, compute_cache_key, open_chunks
from demo_t2v.training.data.features import FeatureExtractor, list_required_features
from demo_t2v.training.data.fingerprints import Notes
from demo_t2v.training.data.overview import log_video_summary
from demo_t2v.training.data.sources import log_bad_videos
from demo_t2v.training.data.upgrades import (
    ONE_CLIP_PER_VIDEO,
    MisreadVideoFinder,
    fill_in_inputs,
    list_former_cache_keys,
    upgrade_chunk,
)
from demo_t2v.training.data.video_versions import (
    INPUTS,
    VideoChangeDetector,
    list_changed_inputs,
    record_inputs,
)
from demo_t2v.training.distributed.store import STOPPED, RankMessages, get_node_name
from demo_t2v.training.networks import check_config

_POLL_SECONDS: Final = 0.5
_MAX_POLLS: Final = 60
"""Number of times to retry reading a file that another process may be about to write again."""
_log = logging.getLogger(__name__)
_OPEN_FILES: Final = 0 if LOCKS_OPEN_FILES else 4096
"""Maximum number of files that stay memory-mapped. Linux allows 65,530 mappings per process, and
on Windows, a mapping would prevent the cache from being refreshed."""
_DISK_REMEDY: Final = (
    "Free some space and rerun, set `latents` to a folder on a larger disk, or pass `latents=null` "
    "to encode the clips during training."
)
OnClip = Callable[[CaptionedClip], None]
P = ParamSpec("P")
T = TypeVar("T")


def _retry_if_deleted(read: Callable[P, T]) -> Callable[P, T]:
    """Make a function retry if a cache file disappears while another process refreshes it."""

    @wraps(read)
    def retry(*args: P.args, **kwargs: P.kwargs) -> T:
        for _ in range(_MAX_POLLS):
            with suppress(FileNotFoundError):
                return read(*args, **kwargs)
            time.sleep(_POLL_SECONDS)
        return read(*args, **kwargs)

    return retry


class FeatureCache:
    """Reads cached features lazily from memory-mapped files.

    `names` selects the features to read, and `total` is the maximum number of clips to use
    (None for no limit). The `shapes` attribute lists the latent shape of each clip.
    """

    def __init__(self, folder: Path, names: list[str], chunks: int, total: int | None) -> None:
        self._folder, self._names = folder, names
        shapes = [
            _read_latent_shapes(get_feature_path(folder, number, "latents"))
            for number in range(chunks)
        ]
        self._ends = list(accumulate(map(len, shapes)))
        self.shapes = [*chain(*shapes)][:total]
        self._total = len(self.shapes)
        if not self._total:
            raise ClipError(f"The feature cache in {folder} contains no usable clips.")
        self._open_feature = lru_cache(_OPEN_FILES)(_open_feature)
        self._captions: dict[int, list[str]] = {}
        self._prompts: dict[int, list[list[str]]] = {}
        self._alternatives: dict[int, dict[str, tuple[str, int, list[str]]]] = {}
        """For each chunk, a mapping from the row of each multi-caption clip to three values: the
        clip's video name, the index of its first caption in the `alternatives` tensor, and its
        captions."""

    def __len__(self) -> int:
        return self._total

    @_retry_if_deleted
    def __getitem__(self, index: int) -> tuple[str, dict[str, Tensor]]:
        """Return a clip's caption and its features by name, in their stored dtypes."""
        chunk, row = self._locate(index)
        try:
            features = {name: self._open(chunk, name)[0][row][:].clone() for name in self._names}
        except FileNotFoundError:  # the retry must not combine old and new files
            self._open_feature.cache_clear()
            self._captions.clear()
            raise
        return self._captions[chunk][row], features

    def sample(self, index: int, seed: int) -> tuple[str, dict[str, Tensor]]:
        """Return a clip's caption and features, like `self[index]`.

        If the clip has several captions, `seed` determines which caption is returned, just as it
        does in `VideoClips.clip`.
        """
        (caption, features), (chunk, row) = self[index], self._locate(index)
        if entry := self._alternatives[chunk].get(str(row)):
            video, start, captions = entry
            choice = choose_caption(len(captions), video, seed)
            caption = captions[choice]
            for name in self._names:
                if (alternatives := self._open(chunk, name)[1]) is not None:
                    features[name] = alternatives[start + choice][:].clone()
        return caption, features

    @_retry_if_deleted
    def read_prompts(self, index: int) -> Sequence[str]:
        """Return a clip's separate content and motion captions, using "" for a missing caption."""
        chunk, row = self._locate(index)
        self._open(chunk, "tokens")
        return self._prompts[chunk][row] if self._prompts[chunk] else ("", "")

    def get_sibling_indices(self, index: int) -> list[int]:
        """Return the indices of the clips that share a video and a chunk with clip `index`.

        If the cache does not record the videos, the result is `[index]`.
        """
        chunk, row = self._locate(index)
        names = self._read_video_keys(chunk)
        if not any(names):
            return [index]
        return [index - row + other for other, name in enumerate(names) if name == names[row]]

    def read_video_key(self, index: int) -> str:
        """Return the key of a clip's video, or "" if the cache does not record it."""
        chunk, row = self._locate(index)
        return self._read_video_keys(chunk)[row]

    def iter_video_keys(self) -> Iterator[str]:
        """Yield the result of `read_video_key` for every cached clip."""
        return chain.from_iterable(map(self._read_video_keys, range(len(self._ends))))

    @_retry_if_deleted
    def _read_video_keys(self, chunk: int) -> list[str]:
        return _read_videos_of_clips(get_feature_path(self._folder, chunk, "tokens"))

    def _locate(self, index: int) -> tuple[int, int]:
        """Return the chunk that contains a clip and the clip's row in that chunk."""
        if not 0 <= index < self._total:
            raise IndexError(f"Clip index {index} is out of range for {self._total} clips.")
        chunk = bisect.bisect_right(self._ends, index)
        return chunk, index - (self._ends[chunk - 1] if chunk else 0)

    def _open(self, chunk: int, name: str) -> tuple[Sequence[Any], Any]:
        """Open one feature of one chunk (see `_open_feature`), and read the chunk's captions."""
        file = get_feature_path(self._folder, chunk, name)
        if name == "tokens" and chunk not in self._captions:
            metadata = _read_metadata(file)
            self._alternatives[chunk] = json.loads(metadata.get(ALTERNATIVES, "{}"))
            self._prompts[chunk] = json.loads(metadata.get("prompts", "[]"))
            self._captions[chunk] = json.loads(metadata["captions"])
        return self._open_feature(file, name)


def _open_feature(file: Path, name: str) -> tuple[Sequence[Any], Any]:
    """Return the lazily loaded rows of a feature, and those of its other captions or None."""
    with safe_open(file, framework="pt") as stored:
        names = _list_tensor_names(stored, name)
        slices = [stored.get_slice(item) for item in names]
        has_alternatives = ALTERNATIVES in stored.keys()  # noqa: SIM118
        alternatives = stored.get_slice(ALTERNATIVES) if has_alternatives else None
    return slices[0] if names == [name] else slices, alternatives


class _CacheWriter:
    """Tracks and writes the cache files that a run needs in its `latents` folder.

    A cache file is treated as missing if its inputs have changed. `is_checked` tells the chunks for
    which that is already ruled out. Raises ConfigError if the folder was built from different clips
    or models.
    """

    def __init__(
        self, config: DenoiserTrainConfig, is_checked: Callable[[int], bool] = lambda _: False
    ) -> None:
        if config.latents is None:
            raise ConfigError("`latents` is not set. Set it to a folder for the feature cache.")
        check_config(config)
        if config.encode_in_step:
            raise ConfigError(
                "`encode_in_step` cannot be combined with `latents`, which precomputes the "
                "features. Remove one of them."
            )
        self.folder, self._base, self._is_checked = config.latents, config.base, is_checked
        self._clip = config.clip
        self.chunks = open_chunks(config)
        self.extractor = FeatureExtractor(list_required_features(config), for_cache=True)
        key, features = compute_cache_key(config, self.chunks), self.extractor.features
        self.made_by = {
            name: compute_short_hash(f"{key} {features[name].depends_on}") for name in features
        }
        """For each feature, the hash of its inputs."""
        self._former_hashes = {
            compute_short_hash(f"{former} {features[name].depends_on}"): self.made_by[name]
            for former in set(list_former_cache_keys(config, self.chunks)) - {key}
            for name in features
        }
        self._videos = VideoChangeDetector(self.chunks)
        self._misread = MisreadVideoFinder(self.folder, self.chunks)
        self.changed: dict[str, None] = {}
        """The videos that were added or replaced, as an ordered set. The set also contains the
        entry `captions` or `paths` if the captions or the video paths have changed."""
        self._checked_features: set[str] = set()
        """The features for which the disk space has been checked."""
        self.incomplete = [
            number for number in range(len(self.chunks)) if self.find_missing_features(number)
        ]

    @_retry_if_deleted
    def find_missing_features(self, number: int) -> list[str]:
        """Return the features of a chunk whose files are missing or out of date."""
        stored: Mapping[str, Mapping[str, str]] = dict(self._iter_metadata(number))
        valid, notes = {}, Notes(self.folder, number)
        versions, inputs = {}, {}
        if checks_files := bool(stored) and not self._is_checked(number):
            cached = json.loads(stored.get("tokens", {}).get("videos_of_clips", "[]"))
            versions = self.chunks.get_file_stats(number)
            inputs = self.chunks.list_inputs(number, cached)
            stored = fill_in_inputs(self.chunks, number, stored, versions, inputs, notes)
        for name, metadata in stored.items():
            changed = self._list_changes(number, name, metadata, versions, notes)
            if versions:
                changed += self._misread.list_misread(number, metadata)
            if not changed:
                valid[name] = metadata
            self.changed |= dict.fromkeys(changed)
        missing = [name for name in self.made_by if name not in valid]
        if not checks_files:
            return missing
        changed = [name for m in valid.values() for name in list_changed_inputs(inputs, m, notes)]
        if inputs or len(self.chunks) > 1:  # a few videos are quick to hash again
            notes.save()
        if changed:
            self.changed |= dict.fromkeys(changed)
            return list(self.made_by)  # the clips may now be in another order
        of_frames = [name for name, item in self.extractor.features.items() if not item.of_caption]
        mismatched, videos = self._misread.list_mismatched(number, valid, of_frames)
        self.changed |= dict.fromkeys(videos)
        return missing + mismatched

    def _iter_metadata(self, number: int) -> Iterator[tuple[str, dict[str, str]]]:
        """Yield the name and metadata of each feature of a chunk that has a file."""
        for name in self.made_by:
            if (file := get_feature_path(self.folder, number, name)).exists():
                yield name, _read_metadata(file, self._former_hashes)

    def _list_changes(
        self,
        number: int,
        name: str,
        metadata: Mapping[str, str],
        versions: Mapping[str, list[int]],
        notes: Notes,
    ) -> list[str]:
        """List the changes to the videos and captions since a feature's file was written.

        Raises ConfigError if the file was computed from a different dataset or model.
        """
        file, changes = get_feature_path(self.folder, number, name), None
        has_same_settings = metadata.get("made_by") == self.made_by[name]
        if has_same_settings:
            of_caption = self.extractor.features[name].of_caption
            changes = self._videos.list_changes(versions, metadata, of_caption, notes)
        if changes is None:
            files = file.with_name(file.name.replace(f".{name}.", ".*."))
            hint = f" If you only edited this dataset, moving {files} away fixes this chunk."
            raise ConfigError(
                f"{file} was computed from different clips, clip settings (such as `num_frames` or "
                f"`resolution`) or models. {self._suggest_new_cache()}"
                f"{hint if has_same_settings else ''}"
            )
        return changes

    def _suggest_new_cache(self) -> str:
        """Explain how to replace the cache. The folder may also hold the user's own files."""
        own_name = rf"\d{{5,}}\.({'|'.join(self.made_by)})\.safetensors|\.\d{{5,}}\.checked-.*"
        if all(re.fullmatch(own_name, path.name) for path in self.folder.iterdir()):
            return f"Delete {self.folder} or set `latents` to another folder."
        return "Set `latents` to another folder."

    def write_missing_features(self, on_clip: OnClip | None) -> None:
        """Compute and write all missing features. Raises ClipError for too many bad videos."""
        make_folder(self.folder)
        if self.incomplete:  # a complete cache does not need the videos
            log_video_summary(self.chunks, self._base, clip=self._clip)
        self._check_cached_videos_exist(self.incomplete)
        if self.changed:
            inform(
                f"{self.folder}: Re-encoding part of the cache because the following changed: "
                f"{format_examples(list(self.changed))}"
            )
        for number in random.sample(self.incomplete, len(self.incomplete)):
            self._complete_chunk(number, on_clip)
        self.extractor.unload()  # make room for training, or for the next dataset's encoders
        for folder in list_part_folders(self.folder, self.made_by):  # left by a killed process
            shutil.rmtree(folder, ignore_errors=True)
        # Earlier runs and other processes may have encoded chunks, possibly with a higher limit.
        self.chunks.check_cached_clips(self._read_cached_videos)

    @_retry_if_deleted
    def _read_cached_videos(self, number: int) -> list[str]:
        return _read_videos_of_clips(get_feature_path(self.folder, number, "tokens"))

    def _complete_chunk(self, number: int, on_clip: OnClip | None) -> None:
        """Encode the features of a chunk that no other process has written by now."""
        has_retried = False
        while names := self.find_missing_features(number):
            try:
                if self.encode_chunk(number, names, on_clip):
                    return
            except (OSError, SafetensorError) as error:
                if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
                    reason = f"{error.strerror}. Free some space and rerun to continue encoding"
                    raise OSError(error.errno, reason, str(self.folder)) from None
                # A process that finishes a feature deletes the parts that this one is using.
                if self.find_missing_features(number) != names:
                    continue
                if has_retried or not isinstance(error, FileNotFoundError):
                    raise
                has_retried = True  # the finished files may have been deleted as outdated

    def encode_chunk(self, number: int, names: list[str], on_clip: OnClip | None) -> bool:
        """Compute the features listed in `names` for one chunk, writing each file atomically.

        Returns False if the chunk's other features were outdated and must be encoded too.
        """
        source_metadata = self._videos.record_videos(number)
        inputs = record_inputs(self.chunks.list_inputs(number, ()))
        # A feature that is added to a chunk must come from the same clips as the other features.
        kept = [get_feature_path(self.folder, number, n) for n in self.made_by if n not in names]
        stored = (_read_metadata(file, self._former_hashes) for file in kept)
        has_segments = not any(ONE_CLIP_PER_VIDEO in metadata for metadata in stored)
        if not has_segments:
            source_metadata[ONE_CLIP_PER_VIDEO] = "true"
        features = {
            name: PartialFeature(get_feature_path(self.folder, number, name), self.made_by[name])
            for name in names
        }
        chunk = ChunkEncoder(self.extractor, features)
        clips = chunk.iter_clips(self.chunks, number, has_segments, self._videos.hash_video)
        try:
            for key, clip in clips:
                if computed := chunk.add(key, clip):
                    self._check_disk_space(number, computed, len(clip.frames))
                    if on_clip:
                        on_clip(clip)
        except KeyboardInterrupt:  # includes StopSignal
            with suppress(OSError, SafetensorError):  # a full disk must not hide the signal
                for feature in features.values():
                    feature.save_part()
            raise
        size, subject = chunk.count_required_bytes(), "The next part of the feature cache"
        check_free_space(self.folder, size, _DISK_REMEDY, ConfigError, subject)
        if self._list_files_of_other_clips(number, names, chunk):
            self._check_cached_videos_exist([number])
            # Delete first, because a kill between two replacements could mix two videos. List the
            # files again, because another process may have finished the chunk during the check.
            for file in self._list_files_of_other_clips(number, names, chunk):
                file.unlink(missing_ok=True)
            if len(names) < len(self.made_by):
                inform(
                    f"{self.folder}: Re-encoding part of the cache because the replacements for "
                    "missing or unusable videos have changed."
                )
                return False
        used = self.chunks.list_inputs(number, chunk.videos)
        inputs |= record_inputs({name: used[name] for name in used.keys() - inputs.keys()})
        source_metadata[INPUTS] = json.dumps(inputs, sort_keys=True)
        for name in sorted(names, key="tokens".__ne__):  # `tokens` first, as it records the clips
            chunk.write(name, {"made_by": self.made_by[name], **source_metadata})
        return True

    @_retry_if_deleted
    def _list_files_of_other_clips(
        self, number: int, names: list[str], chunk: ChunkEncoder
    ) -> list[Path]:
        """List all files of a chunk, with `tokens` last, if they hold other clips than `chunk`.

        The replacement for an unusable row depends on the whole table, so it can change although
        the chunk's own rows do not. The list includes features that this run does not use.
        """
        tokens = get_feature_path(self.folder, number, "tokens")
        pattern = get_feature_path(Path(), number, "*").name
        files = sorted(self.folder.glob(pattern), key=tokens.__eq__)
        if not tokens.exists():  # nothing records which replacements the other files hold
            return files if chunk.has_replacements else []
        videos = _read_videos_of_clips(tokens)
        has_videos = any(videos)
        captions = json.loads(_read_metadata(tokens)["captions"])
        if "tokens" in names or captions == chunk.captions:
            return files if has_videos and videos != chunk.videos else []
        if has_videos and self._videos.source is not None:
            return files
        raise ConfigError(
            f"{tokens} no longer matches the dataset because videos were added or removed. "
            f"{self._suggest_new_cache()}"
        )

    @_retry_if_deleted
    def _check_cached_videos_exist(self, numbers: Sequence[int]) -> None:
        """Raise ConfigError if an otherwise unchanged chunk needs a feature of a deleted video."""
        files = (
            file
            for number in numbers
            if (file := get_feature_path(self.folder, number, "tokens")).exists()
            if {"tokens", "latents"}.isdisjoint(self.find_missing_features(number))
        )
        cached = filter(None, chain.from_iterable(map(_read_videos_of_clips, files)))
        if missing := self._videos.list_missing_videos(cached):
            raise ConfigError(
                f"This run needs a feature that {self.folder} lacks, but these cached videos no "
                f"longer exist: {format_examples(missing)}. Restore them, or remove their rows "
                "from the caption table."
            )

    def _check_disk_space(self, number: int, clip: Mapping[str, Tensor], frames: int) -> None:
        """Extrapolate the size of the missing files from the features of one clip.

        Raises ConfigError if the files certainly do not fit, and warns if they may not fit.
        """
        if clip.keys() <= self._checked_features:
            return
        self._checked_features |= clip.keys()
        free = get_free_space(self.folder)
        missing = {name: self._list_absent_chunks(name, self.incomplete) for name in clip}
        estimate = sum(
            clip[name].nbytes * self.chunks.estimate_clips(numbers)
            for name, numbers in missing.items()
        )
        if (clips := self.chunks.estimate_clips([number])) > PART_SIZE:
            estimate += clips * max(tensor.nbytes for tensor in clip.values())  # to merge the parts
        saved = 0
        for folder in list_part_folders(self.folder, clip):
            with suppress(FileNotFoundError):  # another process has finished the chunk
                saved += sum(part.stat().st_size for part in folder.glob("[!.]*"))
        estimate -= saved
        if estimate <= free:
            return
        minimum = sum(
            clip[name].nbytes * self.chunks.count_min_clips(numbers, frames)
            for name, numbers in missing.items()
        )
        check_free_space(
            self.folder, minimum - saved, _DISK_REMEDY, ConfigError, "The feature cache"
        )
        _log.warning(
            "The feature cache may not fit in %s. If all clips are as large as the first, it needs "
            "about %s, but only %s is free. If the disk fills up, free some space and rerun.",
            *(self.folder, format_bytes(estimate), format_bytes(free)),
        )

    def _list_absent_chunks(self, name: str, numbers: Sequence[int]) -> list[int]:
        """Return the chunks among `numbers` that have no file for the feature `name`."""
        return [n for n in numbers if not get_feature_path(self.folder, n, name).exists()]

    def open(self) -> FeatureCache:
        return FeatureCache(
            self.folder, list(self.made_by), len(self.chunks), self.chunks.num_clips
        )


def prepare_feature_cache(config: AnyTrainConfig, on_clip: OnClip | None = None) -> None:
    """Compute any features that are missing from the cache.

    This function does nothing unless `config` is a denoiser training config.

    Rank 0 checks the dataset's files. On each machine, local rank 0 then encodes the clips while
    the other ranks wait. Raises the same errors as `cache_clip_features`.
    """
    if not isinstance(config, DenoiserTrainConfig) or config.latents is None:
        return
    messages, node_is_done = RankMessages(), f"done/{get_node_name()}"
    if get_local_rank() != 0 and get_world_size() > 1:
        if not messages.receive(node_is_done):
            raise CommandStopped(STOPPED)
        return
    is_done = False
    try:
        _complete_caches(config, messages, on_clip)
        is_done = True
    finally:
        messages.send(node_is_done, is_done)


def _complete_caches(
    config: DenoiserTrainConfig, messages: RankMessages, on_clip: OnClip | None
) -> None:
    for cache in [_check_once(c, n, messages) for n, c in enumerate(config.split_by_dataset())]:
        if cache.chunks.bad is not None and cache.incomplete:
            log_bad_videos(cache.chunks.bad)
        if get_local_world_size() > 1 and len(cache.incomplete) > 1:
            inform(
                "Only one process per node encodes the clips, so any other GPUs are idle. To use "
                "them, first run one `demo-t2v data encode` process per GPU, each with its own "
                "CUDA_VISIBLE_DEVICES."
            )
        cache.write_missing_features(on_clip)


def _check_once(config: DenoiserTrainConfig, index: int, messages: RankMessages) -> _CacheWriter:
    """Check a cache on rank 0. Other nodes skip the chunks whose files rank 0 found up to date."""
    assert config.latents is not None
    folder, topic = config.latents, f"checked/{index}"
    if get_rank() != 0 and is_multi_node():
        checked, stamps = messages.receive(topic), _stamp_chunks(folder)
        return _CacheWriter(config, lambda n: checked.get(str(n), False) == stamps.get(str(n)))
    cache = _CacheWriter(config)
    if is_multi_node():
        incomplete = {*map(str, cache.incomplete)}
        messages.send(
            topic, {n: s for n, s in _stamp_chunks(folder).items() if n not in incomplete}
        )
    return cache


def _stamp_chunks(folder: Path) -> dict[str, int]:
    """Sum up each chunk's file times, which differ if a node has a cache of its own."""
    stamps = Counter[str]()
    for file in folder.glob("[0-9]*.*.safetensors"):
        with suppress(OSError, ValueError):
            stamps[str(int(file.name.partition(".")[0]))] += file.stat().st_mtime_ns
    return stamps


def cache_clip_features(config: DenoiserTrainConfig, on_clip: OnClip | None = None) -> FeatureCache:
    """Compute the missing features for a single-dataset config and return the cache.

    If encoding was interrupted, it continues where it left off. Several processes can fill the same
    cache at once, because each process works through the chunks in its own random order.

    Args:
        config: Training config with one dataset and `latents` set.
        on_clip: Called with each clip after it has been encoded.

    Raises:
        ConfigError: If the cache was built from different clips or models.
        ClipError: If too many clips are unusable.
    """
    cache = _CacheWriter(config)
    cache.write_missing_features(on_clip)
    return cache.open()


def open_cache(config: DenoiserTrainConfig) -> FeatureCache:
    """Open the cache of a single-dataset config. Raises ConfigError if the cache is incomplete."""
    cache = _CacheWriter(config, is_checked=lambda _: True)
    read = _retry_if_deleted(_read_metadata) if cache.folder.exists() else _read_metadata
    for number, name in product(cache.incomplete, cache.made_by):
        file = get_feature_path(cache.folder, number, name)
        try:
            read(file)
        except FileNotFoundError:
            raise ConfigError(
                f"The cache file {file} is missing. Run `demo-t2v data encode` to create it."
            ) from None
    return cache.open()


@_retry_if_deleted
def get_cached_video_sizes(folder: Path) -> dict[str, int]:
    """Return the size in bytes of each video in the first chunk, or {} if there is no cache."""
    files = sorted(folder.glob(get_feature_path(Path(), 0, "*").name))
    videos = json.loads(_read_metadata(files[0])["videos"]) if files else {}
    return {video: stats[0] for video, stats in videos.items() if video not in (CAPTIONS, PATHS)}


@_retry_if_deleted
def read_cached_captions(folder: Path) -> set[str]:
    """Return the captions in the first chunk, or an empty set if there is no cache."""
    tokens = get_feature_path(folder, 0, "tokens")
    return set(json.loads(_read_metadata(tokens)["captions"])) if tokens.exists() else set()


def get_feature_path(folder: Path, number: int, name: str) -> Path:
    """Return the path of the cache file that stores feature `name` for the given chunk."""
    return folder / f"{number:05d}.{name}.safetensors"


def _read_metadata(file: Path, former_hashes: Mapping[str, str] | None = None) -> dict[str, str]:
    try:
        # The default backend opens the file twice, and another process may replace it in between.
        with safe_open(file, framework="pt", backend="pread") as stored:
            return upgrade_chunk(file, stored.metadata() or {}, former_hashes or {})
    except SafetensorError:
        raise ConfigError(
            f"The cache file {file} is corrupt. Delete it and rerun the command to regenerate it."
        ) from None


def _read_videos_of_clips(tokens: Path) -> list[str]:
    """Return the video of each clip in a chunk, or "" for a clip whose video is not recorded."""
    return list(json.loads(_read_metadata(tokens)["videos_of_clips"]))


def _list_tensor_names(stored: Any, name: str) -> list[str]:
    """Return the names of the tensors in a cache file.

    A file holds a single stacked tensor, or one tensor per clip if the clips differ in shape.
    """
    names = stored.keys()
    return [name] if name in names else [f"{name}.{row}" for row in range(len(names))]


@_retry_if_deleted
def _read_latent_shapes(file: Path) -> list[tuple[int, ...]]:
    """Read the latent shape of each clip in a file."""
    with safe_open(file, framework="pt", backend="pread") as stored:
        names = _list_tensor_names(stored, "latents")
        shapes = [tuple(stored.get_slice(name).get_shape()) for name in names]
    if names != ["latents"]:
        return shapes
    ((count, *shape),) = shapes
    return [tuple(shape)] * count
