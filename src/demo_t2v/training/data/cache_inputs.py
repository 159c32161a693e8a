"""Describe the files and values that cached features depend on, so that edits are noticed."""

from __future__ import annotations

import inspect
import json
import os
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from demo_t2v.core.atomic_io import atomic_write
from demo_t2v.core.file_hashes import hash_path
from demo_t2v.core.file_names import compute_short_hash
from demo_t2v.data.clips.whole_clips import hash_clip
from demo_t2v.data.folder import list_dataset_files
from demo_t2v.training.config import CustomDatasetConfig
from demo_t2v.training.data.sources import import_dataset_class

T = TypeVar("T")
_NOT_DATA: Final = (".err", ".log", ".out", ".py", ".sh", ".yaml", ".yml")
"""Extensions of the logs, scripts and configs that may be in the folder of a custom dataset."""


class TrackedInput(NamedTuple):
    """Something that cached features were computed from."""

    stamp: str
    """A cheap value, such as a modification time, that changes whenever the content does."""
    compute_digest: Callable[[], str]
    """Hashes the content, which a copy keeps. An empty result means that it cannot be read."""

    @classmethod
    def from_value(cls, value: object) -> TrackedInput:
        """Describe JSON data that is already in memory."""
        digest = _hash_json(value)
        return cls(digest, lambda: digest)

    @classmethod
    def from_clip(cls, clip: Path) -> TrackedInput:
        """Describe a video, an image or a folder of frames. Raises OSError if it is missing."""
        stamp = _stamp_files(sorted(clip.iterdir()) if clip.is_dir() else [clip])
        return cls(stamp, partial(hash_clip, clip))


class SavedChecks:
    """Results of slow checks on one chunk, kept in a hidden file if the cache is writable."""

    def __init__(self, folder: Path, number: int) -> None:
        self._file = folder / f".{number:05d}.checked-files"
        self._results: dict[str, Any] = {}
        self._is_changed = False
        with suppress(OSError, ValueError):
            self._results = json.loads(self._file.read_bytes())

    def get_or_compute(self, name: str, stamp: str, compute: Callable[[], T]) -> T:
        """Return the result that is saved for `name` with this stamp, or compute and keep it.

        A saved result has been through JSON, which turns tuples into lists.
        """
        if name not in self._results or self._results[name][0] != stamp:
            self._results[name] = [stamp, compute()]
            self._is_changed = True
        result: T = self._results[name][1]
        return result

    def save(self) -> None:
        """Write any new results."""
        if self._is_changed:
            with suppress(OSError), atomic_write(self._file) as temporary:
                temporary.write_text(json.dumps(self._results), encoding="utf-8")


def list_custom_inputs(
    dataset: CustomDatasetConfig, outputs: Collection[Path]
) -> dict[str, TrackedInput]:
    """Describe the source file of a dataset's class, and each existing path in its `args`."""
    paths = {name: Path(os.path.expanduser(name)) for name in _iter_paths(dataset.args)}  # noqa: PTH111
    with suppress(TypeError, OSError):  # a class from a notebook has no file
        paths[dataset.source] = Path(inspect.getfile(import_dataset_class(dataset)))
    return list_path_inputs(paths, outputs)


def list_path_inputs(
    paths: dict[str, Path], outputs: Collection[Path] = ()
) -> dict[str, TrackedInput]:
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
        name: TrackedInput(_stamp_files(files), cache(partial(_hash_files, files)))
        for name, files in groups.items()
    }


def _iter_paths(value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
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
