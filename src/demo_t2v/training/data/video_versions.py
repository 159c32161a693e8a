"""Detect videos and captions that changed after a cache file was written."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from demo_t2v.data.clips.whole_clips import hash_clip
from demo_t2v.data.video.paths import find_video
from demo_t2v.training.data.cache_inputs import SavedChecks, TrackedInput
from demo_t2v.training.data.cache_metadata import (
    ChunkMetadata,
    InputVersion,
    RowVersions,
    VideoVersion,
)
from demo_t2v.training.data.chunks import TIME_RANGES, Chunks

READER_VERSION: Final = 6
"""The current version of the video reader. Increment it if other frames are sampled."""


class VideoChangeDetector:
    """Compares a dataset's videos and captions with the metadata of a cache file.

    Videos are identified by content, so moving or copying them does not invalidate the cache. A
    video is considered unchanged if its folder, size and mtime all match the metadata. If the
    folder or the mtime differs, the video's SHA-256 digest is compared with the stored digest.
    """

    def __init__(self, chunks: Chunks) -> None:
        self._chunks = chunks
        self.source = chunks.videos
        self.folder = self.source.folder.absolute() if self.source else Path()
        self._digests: dict[str, str] = {}

    def record_videos(self, number: int) -> RowVersions | None:
        """Return the current state of a chunk's rows, with the digest of each video."""
        self._digests.clear()
        rows = self._chunks.read_row_versions(number)
        if rows is None or self.source is None:
            return None
        self.source.expected = rows.videos
        videos = {}
        for name, version in rows.videos.items():
            with suppress(FileNotFoundError):  # reported when the video is decoded
                videos[name] = version._replace(digest=self.hash_video(name))
        return replace(rows, videos=videos)

    def drop_vanished(self, rows: RowVersions | None) -> RowVersions | None:
        """Omit the videos that vanished during encoding, so that they are encoded once restored."""
        if rows is None or self.source is None:
            return rows
        kept = {key: item for key, item in rows.videos.items() if key not in self.source.vanished}
        return replace(rows, videos=kept)

    def list_missing_videos(self, videos: Iterable[str]) -> list[str]:
        """Return the given videos that are still listed in the dataset but have no file."""
        if self.source is None:
            return []
        missing = {video for video in videos if not find_video(self.folder, video).exists()}
        listed = map(self.source.get_display_name, range(len(self.source)))
        return sorted(missing.intersection(listed)) if missing else []

    def list_changes(
        self,
        current: RowVersions,
        metadata: ChunkMetadata,
        of_caption: bool,
        saved_checks: SavedChecks,
    ) -> list[str] | None:
        """List what changed since a cache file was written.

        Removed videos are ignored. Anything that the file does not record is assumed to be
        unchanged.

        Args:
            current: The current state of the chunk's rows.
            metadata: Metadata of the cache file.
            of_caption: True if the cached feature depends on the captions.
            saved_checks: The digests that earlier checks of the chunk computed.

        Returns:
            The changed videos, plus "captions" or "paths" if the captions or paths changed. The
            result is None if the file has no videos in common with the chunk, which suggests that
            the file belongs to a different dataset.
        """
        stored = metadata.rows
        if stored is None:
            return []
        same_folder = metadata.folder in (None, str(self.folder))
        changed = [
            video
            for video, version in current.videos.items()
            if not self._is_unchanged(
                video, version, stored.videos.get(video), same_folder, saved_checks
            )
        ]
        shared = stored.videos.keys() & current.videos.keys()
        if not same_folder:  # another dataset may use the same names
            shared -= set(changed)
        if stored.videos and current.videos and not shared:
            return None
        if stored.captions_checksum not in (None, current.captions_checksum):
            if of_caption:
                changed.append("captions")
            elif stored.paths_checksum != current.paths_checksum:
                changed.append("paths")
        return changed

    def _is_unchanged(
        self,
        video: str,
        current: VideoVersion,
        stored: VideoVersion | None,
        same_folder: bool,
        saved_checks: SavedChecks,
    ) -> bool:
        """Return True if a video matches its stored size and either its stored mtime or digest."""
        if stored is None or stored.size != current.size:
            return False
        if stored.mtime is None:  # only the size is known
            return True
        if same_folder and stored.mtime == current.mtime:
            return True
        clip = TrackedInput.from_clip(find_video(self.folder, video))
        return stored.digest == saved_checks.get_or_compute(video, clip.stamp, clip.compute_digest)

    def hash_video(self, video: str) -> str:
        """Return the SHA-256 digest of a video, which is computed once per chunk."""
        if video not in self._digests:
            self._digests[video] = hash_clip(find_video(self.folder, video))
        return self._digests[video]


def record_inputs(inputs: Mapping[str, TrackedInput]) -> dict[str, InputVersion]:
    """Return the current stamp and digest of each input."""
    return {name: InputVersion(item.stamp, item.compute_digest()) for name, item in inputs.items()}


def list_changed_inputs(
    inputs: Mapping[str, TrackedInput], metadata: ChunkMetadata, saved_checks: SavedChecks
) -> list[str]:
    """List the inputs whose content differs from a cache file's. Removed files are ignored."""
    assert metadata.inputs is not None  # see `fill_in_inputs`
    changed = []
    if TIME_RANGES in metadata.inputs and TIME_RANGES not in inputs:
        changed.append(TIME_RANGES)
    for name, current in inputs.items():
        stored = metadata.inputs.get(name)
        if stored is not None and stored.stamp == current.stamp:
            continue
        digest = saved_checks.get_or_compute(name, current.stamp, current.compute_digest)
        if not digest:  # the input cannot be read
            continue
        if stored is None or stored.digest != digest:
            changed.append(name)
    return changed
