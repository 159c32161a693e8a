"""Fingerprint training data by its content, so that edits are noticed and copies are recognized."""

from __future__ import annotations

import hashlib
import inspect
import json
import os
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

from demo_t2v.core.atomic_io import atomic_write, hash_path
from demo_t2v.core.errors import UserError, VideoError
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.data.clips.frame_folders import list_frames
from demo_t2v.data.clips.shards import hash_shard_captions, list_shard_files
from demo_t2v.data.clips.video_clips import VideoClips
from demo_t2v.data.clips.whole_clips import hash_clip
from demo_t2v.data.folder import list_dataset_files
from demo_t2v.data.video.paths import find_video
from demo_t2v.training.config import (
    CustomDatasetConfig,
    FolderDatasetConfig,
    ShardsDatasetConfig,
    WebvidDatasetConfig,
)
from demo_t2v.training.data.sources import get_dataset_paths, import_dataset_class, list_videos

_MAX_LISTED_FILES: Final = 5000
_READ_FILES: Final = 16
_READ_BYTES: Final = 1 << 20
_MAX_PARSED_BYTES: Final = 50_000_000
"""A larger caption table is only hashed, because parsing it a second time can take minutes."""
_SAMPLED_VIDEOS: Final = 1000
_SAMPLED_SHARDS: Final = 100
_SAMPLED_BYTES: Final = 1 << 15
_NOT_DATA: Final = (".err", ".log", ".out", ".py", ".sh", ".yaml", ".yml")
"""Extensions of the logs, scripts and configs that may be in the folder of a custom dataset."""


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


def _fingerprint_clips(videos: VideoClips) -> list[str]:
    """Return a hash of the paths and captions, and one of the videos, which is "" if all are gone.

    The second hash covers the sizes that `get_file_stats` checks, and the start and end of evenly
    spaced videos.
    """
    rows = range(len(videos))
    sizes = {name: stats[0] for name, stats in videos.get_file_stats(rows).items()}
    digest = hashlib.sha256(json.dumps(sizes).encode())
    for name in [*sizes][:: len(sizes) // _SAMPLED_VIDEOS + 1]:
        with suppress(OSError, VideoError):  # reported when the clip is read
            file = find_video(videos.folder, name)
            digest.update(_read_ends(list_frames(file)[0] if file.is_dir() else file))
    checksum = videos.compute_checksum(rows) ^ videos.compute_range_checksum(rows)
    return [str(checksum), digest.hexdigest()[:16] if sizes else ""]


def _fingerprint_shards(folder: Path) -> list[str]:
    """Return a hash of the names and sizes of all shards, and one of the captions in a sample."""
    files = list_shard_files(folder)
    sizes = json.dumps([(file.name, file.stat().st_size) for file in files])
    captions = "".join(map(hash_shard_captions, files[:: len(files) // _SAMPLED_SHARDS + 1]))
    return [text and compute_short_hash(text) for text in (sizes, captions)]


def _read_ends(file: Path) -> bytes:
    with file.open("rb") as stream:
        start = stream.read(_SAMPLED_BYTES)
        stream.seek(max(len(start), file.stat().st_size - _SAMPLED_BYTES))
        return start + stream.read()


def fingerprint_path(path: Path, skipped: Collection[Path]) -> str:
    """Hash the names and sizes of all files and the start of a few. Return "" if unknown."""
    files = [path] if path.is_file() else [*islice(_iter_files(path, skipped), _MAX_LISTED_FILES)]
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


class Input(NamedTuple):
    """Something that cached features were computed from."""

    stamp: str
    """A cheap value, such as a modification time, that changes whenever the content does."""
    compute_digest: Callable[[], str]
    """Hashes the content, which a copy keeps. An empty result means that it cannot be read."""

    @classmethod
    def from_value(cls, value: object) -> Input:
        """Describe JSON data that is already in memory."""
        digest = _hash_json(value)
        return cls(digest, lambda: digest)

    @classmethod
    def from_clip(cls, clip: Path) -> Input:
        """Describe a video, an image or a folder of frames. Raises OSError if it is missing."""
        stamp = _stamp_files(sorted(clip.iterdir()) if clip.is_dir() else [clip])
        return cls(stamp, partial(hash_clip, clip))


class Notes:
    """Facts about the files of one chunk, kept in a hidden file if the cache is writable."""

    def __init__(self, folder: Path, number: int) -> None:
        self._file = folder / f".{number:05d}.checked-files"
        self._notes: dict[str, Any] = {}
        self._is_changed = False
        with suppress(OSError, ValueError):
            self._notes = json.loads(self._file.read_bytes())

    def recall(self, name: str, stamp: str, compute: Callable[[], Any]) -> Any:
        """Return the value that is noted for `name` with this stamp, or compute and note it."""
        if self._notes.get(name, [None])[0] != stamp:
            self._notes[name], self._is_changed = [stamp, compute()], True
        return self._notes[name][1]

    def save(self) -> None:
        """Write any new notes."""
        if self._is_changed:
            with suppress(OSError), atomic_write(self._file) as temporary:
                temporary.write_text(json.dumps(self._notes), encoding="utf-8")


def list_custom_inputs(dataset: CustomDatasetConfig, outputs: Collection[Path]) -> dict[str, Input]:
    """Describe the source file of a dataset's class, and each existing path in its `args`."""
    paths = {name: Path(os.path.expanduser(name)) for name in _iter_paths(dataset.args)}  # noqa: PTH111
    with suppress(TypeError, OSError):  # a class from a notebook has no file
        paths[dataset.source] = Path(inspect.getfile(import_dataset_class(dataset)))
    return list_path_inputs(paths, outputs)


def list_path_inputs(paths: dict[str, Path], outputs: Collection[Path] = ()) -> dict[str, Input]:
    """Describe the named files and folders that exist, without the `outputs` inside them.

    Each file type in a folder is a separate input, so that its videos can be deleted.
    """
    groups: dict[str, list[Path]] = {}
    for name, path in paths.items():
        with suppress(OSError, ValueError):  # most arguments are not paths
            if path.is_file():
                groups[name] = [path]
                continue
            for file in _list_data_files(path.resolve(), outputs):
                groups.setdefault(f"{name} (*{file.suffix})", []).append(file)
    return {
        name: Input(_stamp_files(files), cache(partial(_hash_files, files)))
        for name, files in groups.items()
    }


def _iter_paths(value: Any) -> Iterator[str]:
    if isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _iter_paths(item)
    elif isinstance(value, str | Path) and re.search(r"\w|^\.$", str(value)):  # not "/" or ""
        yield str(value)


def _list_data_files(folder: Path, outputs: Collection[Path]) -> list[Path]:
    skipped = {path.resolve() for path in outputs} - {folder, *folder.parents}
    files = (file for file in list_dataset_files(folder) if file.suffix not in _NOT_DATA)
    return [file for file in files if skipped.isdisjoint(file.parents) and file.is_file()]


def _stamp_files(files: Sequence[Path]) -> str:
    stats = zip(files, map(Path.stat, files), strict=True)
    return _hash_json([(str(file), stat.st_size, stat.st_mtime_ns) for file, stat in stats])


def _hash_files(files: Sequence[Path]) -> str:
    return _hash_json([(file.name, hash_path(file)) for file in files])


def _hash_json(value: object) -> str:
    return compute_short_hash(json.dumps(value))
