"""Fingerprint training data by its content, so that edits are noticed and copies are recognized."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from demo_t2v.core.errors import UserError, VideoError
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.data.clips.frame_folders import list_frames
from demo_t2v.data.clips.shards import hash_shard_captions, list_shard_files
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.video.paths import find_video
from demo_t2v.training.config import (
    FolderDatasetConfig,
    ShardsDatasetConfig,
    WebvidDatasetConfig,
)
from demo_t2v.training.data.range_changes import keeps_sampled_frames
from demo_t2v.training.data.sources import get_dataset_paths, list_videos

_MAX_LISTED_FILES: Final = 5000
_READ_FILES: Final = 16
_READ_BYTES: Final = 1 << 20
_MAX_PARSED_BYTES: Final = 50_000_000
"""A larger caption table is only hashed, because parsing it a second time can take minutes."""
_SAMPLED_VIDEOS: Final = 1000
_SAMPLED_SHARDS: Final = 100
_SAMPLED_BYTES: Final = 1 << 15


def fingerprint_dataset(dataset: object) -> list[str] | None:
    """Return two hashes of a dataset's clips, of which an empty one is unknown.

    The result is None if the dataset has no video files, or if they cannot be listed.
    """
    with suppress(UserError, OSError):  # reported if the run needs the data
        if isinstance(dataset, ShardsDatasetConfig):
            return _fingerprint_shards(dataset.folder)
        if isinstance(dataset, FolderDatasetConfig | WebvidDatasetConfig):
            table = get_dataset_paths(dataset)[1]
            if table.is_file() and table.stat().st_size > _MAX_PARSED_BYTES:
                return [hash_path(table), ""]
            return _fingerprint_clips(list_videos(dataset))
    return None


def keeps_frames_with_answer(dataset: object, recorded: str) -> bool:
    """Return True if `time_columns` changes a dataset's first hash, but none of its clips."""
    if not isinstance(dataset, FolderDatasetConfig | WebvidDatasetConfig):
        return False
    videos = list_videos(dataset)
    rows = range(len(videos))
    captions = videos.compute_checksum(rows)
    return keeps_sampled_frames(dataset, videos, lambda ranges: str(captions ^ ranges) == recorded)


def _fingerprint_clips(videos: VideoClips) -> list[str]:
    """Return a hash of the paths and captions, and one of the videos, which is "" if all are gone.

    The second hash covers the sizes that `get_file_stats` checks, and the start and end of evenly
    spaced videos.
    """
    rows = range(len(videos))
    sizes = {name: stats[0] for name, stats in videos.get_file_stats(rows).items()}
    digest = hashlib.sha256(json.dumps(sizes).encode())
    step = len(sizes) // _SAMPLED_VIDEOS + 1
    for name in list(sizes)[::step]:
        with suppress(OSError, VideoError):  # reported when the clip is read
            file = find_video(videos.folder, name)
            digest.update(_read_ends(list_frames(file)[0] if file.is_dir() else file))
    checksum = videos.compute_checksum(rows) ^ videos.compute_range_checksum(rows)
    return [str(checksum), digest.hexdigest()[:16] if sizes else ""]


def _fingerprint_shards(folder: Path) -> list[str]:
    """Return a hash of the names and sizes of all shards, and one of the captions in a sample."""
    files = list_shard_files(folder)
    sizes = json.dumps([(file.name, file.stat().st_size) for file in files])
    step = len(files) // _SAMPLED_SHARDS + 1
    captions = "".join(hash_shard_captions(file) for file in files[::step])
    return [compute_short_hash(sizes), compute_short_hash(captions) if captions else ""]


def _read_ends(file: Path) -> bytes:
    with file.open("rb") as stream:
        start = stream.read(_SAMPLED_BYTES)
        stream.seek(max(len(start), file.stat().st_size - _SAMPLED_BYTES))
        return start + stream.read()


def fingerprint_path(path: Path, skipped: Collection[Path]) -> str:
    """Hash the names and sizes of all files and the start of a few. Return "" if unknown."""
    if path.is_file():
        files = [path]
    else:
        files = list(islice(_iter_files(path, skipped), _MAX_LISTED_FILES))
    if len(files) in (0, _MAX_LISTED_FILES):  # linked folders are not listed
        return ""
    digest = hashlib.sha256()
    names = sorted(file.relative_to(path).as_posix() for file in files)
    for number, name in enumerate(names):
        file = path / name
        digest.update(json.dumps([name, file.stat().st_size]).encode())
        if number < _READ_FILES:
            with file.open("rb") as content:
                digest.update(content.read(_READ_BYTES))
    return digest.hexdigest()[:16]


def _iter_files(folder: Path, skipped: Collection[Path]) -> Iterator[Path]:
    """Yield the visible files lazily, because a folder may hold millions of videos."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.name.startswith(".") or Path(entry) in skipped:
                continue
            if entry.is_dir(follow_symlinks=False):
                yield from _iter_files(Path(entry), skipped)
            elif entry.is_file():
                yield Path(entry)
