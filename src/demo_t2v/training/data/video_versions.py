"""Detect videos and captions that changed after a cache file was written."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from demo_t2v.data.clips.whole_clips import hash_clip
from demo_t2v.data.video.paths import find_video
from demo_t2v.training.data.chunks import CAPTIONS, PATHS, Chunks, ShardChunks

READER: Final = "reader"
"""The metadata key for the version of the video reader."""
READER_VERSION: Final = 3
"""The current version of the video reader. Increment it if other frames are sampled."""
SHARD: Final = "shard"
"""The metadata key for the version of a chunk's tar file."""
_CHECKED_ROWS: Final = "checked_rows"
"""The metadata key for the rows of a long table whose files are checked for changes."""


class VideoChangeDetector:
    """Compares a dataset's videos and captions with the metadata of a cache file.

    Videos are identified by content, so moving or copying them does not invalidate the cache. A
    video is considered unchanged if its folder, size and mtime all match the metadata. If the
    folder or the mtime differs, the video's SHA-256 digest is compared with the stored digest.
    """

    def __init__(self, chunks: Chunks) -> None:
        self._chunks = chunks
        self.source = chunks.videos
        self._folder = self.source.folder.absolute() if self.source else Path()
        self._digests: dict[str, str] = {}

    def select_rows(self, number: int, read: Callable[[], Mapping[str, str]]) -> list[int] | None:
        """Return the rows of a chunk whose files are checked for changes, or None for all rows.

        The default selection depends on the length of the table. A cached chunk, whose metadata
        `read` returns, keeps its selection, because any other video would look new.
        """
        chunks = self._chunks
        if chunks.videos is None:
            return None
        source, rows = chunks.videos, chunks.get_rows(number)
        default = source.select_rows_to_check(rows)
        if default.step == 1:
            return None
        metadata = read()
        stored = json.loads(metadata.get("videos", "{}"))
        same_paths = stored.get(PATHS) == [source.compute_checksum(rows, captions=False)]
        if same_paths and _CHECKED_ROWS in metadata:
            return list(json.loads(metadata[_CHECKED_ROWS]))
        if stored.keys() <= {CAPTIONS, PATHS, *map(source.get_display_name, default)}:
            return list(default)
        recorded = [row for row in rows if source.get_display_name(row) in stored]
        if not same_paths:  # one video in common shows that this is still the same dataset
            return [*default, *recorded[:1]]
        step = math.gcd(*recorded) or default.step
        return [row for row in rows if row % step == 0]

    def build_metadata(self, number: int, checked: list[int] | None = None) -> dict[str, str]:
        """Return the metadata that records the current videos and captions of a chunk."""
        self._digests.clear()
        versions: dict[str, list[Any]] = {**self._chunks.get_file_stats(number, checked)}
        for video in versions.keys() - {CAPTIONS, PATHS}:
            versions[video] = [*versions[video], self.hash_video(video)]
        shards = self._chunks if isinstance(self._chunks, ShardChunks) else None
        return {
            "videos": json.dumps(versions),
            "folder": str(self._folder),
            READER: str(READER_VERSION),
            **({} if checked is None else {_CHECKED_ROWS: json.dumps(checked)}),
            **({SHARD: shards.get_version(number)} if shards else {}),
        }

    def is_shard_recaptioned(self, number: int, stored: Iterable[Mapping[str, str]]) -> bool:
        """Return True if a shard's captions differ from the metadata of any of its cache files."""
        chunks = self._chunks
        return isinstance(chunks, ShardChunks) and any(
            chunks.has_new_captions(number, metadata[SHARD]) for metadata in stored
        )

    def list_missing_videos(self, videos: Iterable[str]) -> list[str]:
        """Return the given videos that are still listed in the dataset but have no file."""
        if self.source is None:
            return []
        missing = {video for video in videos if not find_video(self._folder, video).exists()}
        listed = map(self.source.get_display_name, range(len(self.source)))
        return sorted(missing.intersection(listed)) if missing else []

    def list_changes(
        self, versions: Mapping[str, list[int]], metadata: Mapping[str, str], of_caption: bool
    ) -> list[str] | None:
        """List what changed since a cache file was written.

        Removed videos are ignored. Anything that the file does not record is assumed to be
        unchanged.

        Args:
            versions: Current versions of the chunk's videos and captions.
            metadata: Metadata of the cache file.
            of_caption: True if the cached feature depends on the captions.

        Returns:
            The changed videos, plus `CAPTIONS` or `PATHS` if the captions or paths changed. The
            result is None if the file has no videos in common with the chunk, which suggests that
            the file belongs to a different dataset.
        """
        stored, current = json.loads(metadata["videos"]), {**versions}
        if not stored or not current:
            return []
        captions, paths = (current.pop(key) for key in (CAPTIONS, PATHS))
        same_folder = metadata.get("folder", str(self._folder)) == str(self._folder)
        changed = [
            video
            for video, stats in current.items()
            if not self._is_unchanged(video, stats, stored.get(video), same_folder)
        ]
        shared = stored.keys() & current.keys() - ({} if same_folder else {*changed})
        if current and not shared and stored.keys() - {CAPTIONS, PATHS}:
            return None
        if stored.get(CAPTIONS, captions) != captions:
            if of_caption:
                changed.append(CAPTIONS)
            elif stored.get(PATHS) != paths:
                changed.append(PATHS)
        return changed

    def _is_unchanged(
        self,
        video: str,
        stats: Sequence[int],
        stored_stats: Sequence[Any] | None,
        same_folder: bool,
    ) -> bool:
        """Return True if a video matches its stored size and either its stored mtime or digest."""
        if stored_stats is None or stored_stats[0] != stats[0]:
            return False
        if same_folder and stored_stats[1] == stats[1]:
            return True
        return [*stored_stats[2:]] == [self.hash_video(video)]

    def hash_video(self, video: str) -> str:
        """Return the SHA-256 digest of a video, which is computed once per chunk."""
        if video not in self._digests:
            self._digests[video] = hash_clip(find_video(self._folder, video))
        return self._digests[video]
