"""Detect videos and captions that changed after a cache file was written."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from demo_t2v.data.clips.whole_clips import hash_clip
from demo_t2v.data.video.paths import find_video
from demo_t2v.training.data.cache_inputs import Input, Notes
from demo_t2v.training.data.chunks import CAPTIONS, PATHS, TIME_RANGES, Chunks

READER: Final = "reader"
"""The metadata key for the version of the video reader."""
READER_VERSION: Final = 5
"""The current version of the video reader. Increment it if other frames are sampled."""
INPUTS: Final = "inputs"
"""The metadata key for the stamp and digest of each entry of `Chunks.list_inputs`."""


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

    def record_videos(self, number: int) -> dict[str, str]:
        """Return the metadata that records the current videos and captions of a chunk."""
        self._digests.clear()
        versions: dict[str, list[Any]] = {**self._chunks.get_file_stats(number)}
        for video in versions.keys() - {CAPTIONS, PATHS}:
            versions[video] = [*versions[video], self.hash_video(video)]
        return {
            "videos": json.dumps(versions),
            "folder": str(self._folder),
            READER: str(READER_VERSION),
        }

    def list_missing_videos(self, videos: Iterable[str]) -> list[str]:
        """Return the given videos that are still listed in the dataset but have no file."""
        if self.source is None:
            return []
        missing = {video for video in videos if not find_video(self._folder, video).exists()}
        listed = map(self.source.get_display_name, range(len(self.source)))
        return sorted(missing.intersection(listed)) if missing else []

    def list_changes(
        self,
        versions: Mapping[str, list[int]],
        metadata: Mapping[str, str],
        of_caption: bool,
        notes: Notes,
    ) -> list[str] | None:
        """List what changed since a cache file was written.

        Removed videos are ignored. Anything that the file does not record is assumed to be
        unchanged.

        Args:
            versions: Current versions of the chunk's videos and captions.
            metadata: Metadata of the cache file.
            of_caption: True if the cached feature depends on the captions.
            notes: The digests that earlier checks of the chunk computed.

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
            if not self._is_unchanged(video, stats, stored.get(video), same_folder, notes)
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
        notes: Notes,
    ) -> bool:
        """Return True if a video matches its stored size and either its stored mtime or digest."""
        if stored_stats is None or stored_stats[0] != stats[0]:
            return False
        if len(stored_stats) == 1 or (same_folder and stored_stats[1] == stats[1]):
            return True
        clip = Input.from_clip(find_video(self._folder, video))
        return [*stored_stats[2:]] == [notes.recall(video, *clip)]

    def hash_video(self, video: str) -> str:
        """Return the SHA-256 digest of a video, which is computed once per chunk."""
        if video not in self._digests:
            self._digests[video] = hash_clip(find_video(self._folder, video))
        return self._digests[video]


def record_inputs(inputs: Mapping[str, Input]) -> dict[str, list[str]]:
    """Return the value of `INPUTS` for the current state of the inputs."""
    return {name: [stamp, compute_digest()] for name, (stamp, compute_digest) in inputs.items()}


def list_changed_inputs(
    inputs: Mapping[str, Input], metadata: Mapping[str, str], notes: Notes
) -> list[str]:
    """List the inputs whose content differs from a cache file's. Removed files are ignored."""
    stored = json.loads(metadata[INPUTS])
    changed = [TIME_RANGES] if TIME_RANGES in stored.keys() - inputs.keys() else []
    for name, current in inputs.items():
        stamp, digest = stored.get(name, (None, None))
        if stamp != current.stamp and notes.recall(name, *current) not in ("", digest):
            changed.append(name)
    return changed
