"""Encode the features that a feature cache lacks."""

from __future__ import annotations

import errno
import random
import shutil
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path

from safetensors import SafetensorError

from demo_t2v.core.messages import format_examples, inform
from demo_t2v.core.path_checks import make_folder
from demo_t2v.data.clips.source import CaptionedClip
from demo_t2v.training.config import DenoiserTrainConfig
from demo_t2v.training.data.cache_files import (
    get_feature_path,
    read_clips,
    retry_if_deleted,
)
from demo_t2v.training.data.cache_metadata import ChunkMetadata
from demo_t2v.training.data.cache_space import DiskSpaceChecker
from demo_t2v.training.data.cache_staleness import CacheChecker
from demo_t2v.training.data.chunk_encoder import (
    ChunkEncoder,
    PartialFeature,
    get_part_folder,
    list_part_folders,
)
from demo_t2v.training.data.features import FeatureExtractor
from demo_t2v.training.data.overview import log_video_summary
from demo_t2v.training.data.video_versions import (
    READER_VERSION,
    record_inputs,
)

OnClip = Callable[[CaptionedClip], None]


class CacheWriter:
    """Writes the cache files that `checker` finds to be missing or out of date."""

    def __init__(self, config: DenoiserTrainConfig, checker: CacheChecker) -> None:
        self._config = config
        self._checker = checker
        self._folder = checker.folder
        self._chunks = checker.chunks
        self._stale_chunks = list(checker.stale_chunks)
        self._extractor = FeatureExtractor(list(checker.features.values()), for_cache=True)
        self._disk = DiskSpaceChecker(self._folder, self._chunks, self._stale_chunks)

    def write_missing_features(self, on_clip: OnClip | None) -> None:
        """Compute and write all missing features. Raises ClipError for too many bad videos."""
        make_folder(self._folder)
        if self._stale_chunks:  # a complete cache does not need the videos
            log_video_summary(self._chunks, self._config.base, clip=self._config.clip)
        self._checker.check_cached_videos_exist(self._stale_chunks)
        self._report_changes()
        unfinished = {
            get_part_folder(get_feature_path(self._folder, number, name))
            for number, staleness in self._checker.stale_chunks.items()
            for name in staleness.features
        }
        self._remove_parts(keep=unfinished)
        for number in random.sample(self._stale_chunks, len(self._stale_chunks)):
            self._complete_chunk(number, on_clip)
        self._extractor.unload()  # make room for training, or for the next dataset's encoders
        self._remove_parts(keep=())
        # Earlier runs and other processes may have encoded chunks, possibly with a higher limit.
        self._chunks.check_cached_clips(self._read_cached_videos)

    def _remove_parts(self, keep: Collection[Path]) -> None:
        """Delete the parts of finished files, which a killed process may have left."""
        for folder in list_part_folders(self._folder, self._checker.features):
            if folder not in keep:
                shutil.rmtree(folder, ignore_errors=True)

    def _report_changes(self) -> None:
        changes: list[str] = []
        for staleness in self._checker.stale_chunks.values():
            changes += staleness.changes
        if changes:
            inform(
                f"{self._folder}: Re-encoding part of the cache because the following changed: "
                f"{format_examples(list(dict.fromkeys(changes)))}"
            )

    @retry_if_deleted
    def _read_cached_videos(self, number: int) -> Sequence[str]:
        return read_clips(self._folder, number).videos

    def _complete_chunk(self, number: int, on_clip: OnClip | None) -> None:
        """Encode the features of a chunk that no other process has written by now."""
        has_retried = False
        while names := self._checker.explain_staleness(number).features:
            try:
                if self._encode_chunk(number, names, on_clip):
                    return
            except (OSError, SafetensorError) as error:
                if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
                    if not has_retried and self._disk.remove_unfinished_files():
                        has_retried = True  # the checks cannot see a quota
                        continue
                    reason = f"{error.strerror}. Free some space and rerun to continue encoding"
                    raise OSError(error.errno, reason, str(self._folder)) from None
                # A process that finishes a feature deletes the parts that this one is using.
                if self._checker.explain_staleness(number).features != names:
                    continue
                if has_retried or not isinstance(error, FileNotFoundError):
                    raise
                has_retried = True  # the finished files may have been deleted as outdated

    def _encode_chunk(self, number: int, names: Sequence[str], on_clip: OnClip | None) -> bool:
        """Compute the features listed in `names` for one chunk, writing each file atomically.

        Returns False if the chunk's other features were outdated and must be encoded too.
        """
        checker = self._checker
        # Record the sources first, so that the next run notices an edit during the encoding.
        rows = checker.videos.record_videos(number)
        inputs = record_inputs(self._chunks.list_inputs(number, ()))

        # A feature that is added to a chunk must come from the same clips as the other features.
        kept = [name for name in checker.features if name not in names]
        one_clip_per_video = any(
            checker.read_metadata(number, name).one_clip_per_video for name in kept
        )
        chunk = self._compute_features(number, names, not one_clip_per_video, on_clip)
        rows = checker.videos.drop_vanished(rows)
        self._disk.check_chunk_fits(chunk)

        if checker.list_files_of_other_clips(number, names, chunk):
            checker.check_cached_videos_exist([number])
            # Delete first, because a kill between two replacements could mix two videos. List the
            # files again, because another process may have finished the chunk during the check.
            for file in checker.list_files_of_other_clips(number, names, chunk):
                file.unlink(missing_ok=True)
            if kept:
                inform(
                    f"{self._folder}: Re-encoding part of the cache because the replacements for "
                    "missing or unusable videos have changed."
                )
                return False

        # Only now is it known which videos of other chunks replace unusable ones.
        used = self._chunks.list_inputs(number, chunk.videos)
        inputs |= record_inputs({name: used[name] for name in used if name not in inputs})
        if "tokens" in names:  # write this file first, because it records the clips
            names = ["tokens", *(name for name in names if name != "tokens")]
        for name in names:
            metadata = ChunkMetadata(
                made_by=checker.made_by[name],
                reader_version=READER_VERSION,
                rows=rows,
                folder=str(checker.videos.folder),
                inputs=inputs,
                one_clip_per_video=one_clip_per_video,
                were_most_cut=bool(self._chunks.videos and self._chunks.videos.are_most_cut),
            )
            chunk.write(name, metadata)
        return True

    def _compute_features(
        self, number: int, names: Sequence[str], split: bool, on_clip: OnClip | None
    ) -> ChunkEncoder:
        """Encode the clips of a chunk into parts, which a later run reuses if this one stops."""
        features = {}
        for name in names:
            file = get_feature_path(self._folder, number, name)
            features[name] = PartialFeature(file, self._checker.made_by[name])
        chunk = ChunkEncoder(self._extractor, features)
        clips = chunk.iter_clips(self._chunks, number, split, self._checker.videos.hash_video)
        try:
            for key, clip in clips:
                if computed := chunk.add(key, clip):
                    self._disk.check_cache_fits(number, computed, len(clip.frames))
                    if on_clip:
                        on_clip(clip)
        except KeyboardInterrupt:  # includes StopSignal
            with suppress(OSError, SafetensorError):  # a full disk must not hide the signal
                for feature in features.values():
                    feature.save_part()
            raise
        return chunk
