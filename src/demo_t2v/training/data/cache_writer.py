"""Encode the features that a feature cache lacks."""

from __future__ import annotations

import errno
import json
import logging
import random
import re
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

from safetensors import SafetensorError
from torch import Tensor

from demo_t2v.core.atomic_io import check_free_space, get_free_space, make_folder
from demo_t2v.core.errors import ConfigError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.core.messages import format_bytes, format_examples, inform
from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.cache_files import (
    get_feature_path,
    read_metadata,
    read_videos_of_clips,
    retry_if_deleted,
)
from demo_t2v.training.data.cache_inputs import Notes
from demo_t2v.training.data.cache_reader import FeatureCache
from demo_t2v.training.data.chunk_encoder import (
    PART_SIZE,
    ChunkEncoder,
    PartialFeature,
    list_part_folders,
)
from demo_t2v.training.data.chunks import compute_cache_key, open_chunks
from demo_t2v.training.data.features import FeatureExtractor, list_required_features
from demo_t2v.training.data.overview import log_video_summary
from demo_t2v.training.data.upgrades import (
    ONE_CLIP_PER_VIDEO,
    MisreadVideoFinder,
    fill_in_inputs,
    list_former_cache_keys,
)
from demo_t2v.training.data.video_versions import (
    INPUTS,
    VideoChangeDetector,
    list_changed_inputs,
    record_inputs,
)
from demo_t2v.training.networks import check_config

_log = logging.getLogger(__name__)
_DISK_REMEDY: Final = (
    "Free some space and rerun, set `latents` to a folder on a larger disk, or pass `latents=null` "
    "to encode the clips during training."
)
OnClip = Callable[[CaptionedClip], None]


class CacheWriter:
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

    @retry_if_deleted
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
                yield name, read_metadata(file, self._former_hashes)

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

    @retry_if_deleted
    def _read_cached_videos(self, number: int) -> list[str]:
        return read_videos_of_clips(get_feature_path(self.folder, number, "tokens"))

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
        stored = (read_metadata(file, self._former_hashes) for file in kept)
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

    @retry_if_deleted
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
        videos = read_videos_of_clips(tokens)
        has_videos = any(videos)
        captions = json.loads(read_metadata(tokens)["captions"])
        if "tokens" in names or captions == chunk.captions:
            return files if has_videos and videos != chunk.videos else []
        if has_videos and self._videos.source is not None:
            return files
        raise ConfigError(
            f"{tokens} no longer matches the dataset because videos were added or removed. "
            f"{self._suggest_new_cache()}"
        )

    @retry_if_deleted
    def _check_cached_videos_exist(self, numbers: Sequence[int]) -> None:
        """Raise ConfigError if an otherwise unchanged chunk needs a feature of a deleted video."""
        files = (
            file
            for number in numbers
            if (file := get_feature_path(self.folder, number, "tokens")).exists()
            if {"tokens", "latents"}.isdisjoint(self.find_missing_features(number))
        )
        cached = filter(None, chain.from_iterable(map(read_videos_of_clips, files)))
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
