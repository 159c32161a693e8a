"""Check that the missing files of a feature cache fit on the disk."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from torch import Tensor

from demo_t2v.core.errors import ConfigError
from demo_t2v.core.free_space import check_free_space, get_free_space
from demo_t2v.core.messages import format_bytes
from demo_t2v.core.temporary_files import remove_if_possible
from demo_t2v.training.data.cache_files import (
    get_feature_path,
)
from demo_t2v.training.data.chunk_encoder import (
    PART_SIZE,
    ChunkEncoder,
    list_part_folders,
)
from demo_t2v.training.data.chunks import Chunks

_DISK_REMEDY: Final = (
    "Free some space and rerun, set `latents` to a folder on a larger disk, or pass `latents=null` "
    "to encode the clips during training."
)
_log = logging.getLogger(__name__)


class DiskSpaceChecker:
    """Compares the free space in `folder` with what encoding the `stale_chunks` needs."""

    def __init__(self, folder: Path, chunks: Chunks, stale_chunks: Sequence[int]) -> None:
        self._folder = folder
        self._chunks = chunks
        self._stale_chunks = stale_chunks
        self._checked_features: set[str] = set()
        self._leftovers = _list_unfinished_files(folder)
        """Temporary files that appear later belong to running processes, such as other ranks."""

    def check_chunk_fits(self, chunk: ChunkEncoder) -> None:
        """Raise ConfigError if the files of an encoded chunk cannot be written."""
        size = chunk.count_required_bytes()
        self._make_room(size)
        subject = "The next part of the feature cache"
        check_free_space(self._folder, size, _DISK_REMEDY, ConfigError, subject)

    def check_cache_fits(self, number: int, clip: Mapping[str, Tensor], frames: int) -> None:
        """Extrapolate the size of the missing files from the features of one clip.

        Raises ConfigError if the files certainly do not fit, and warns if they may not fit. Each
        feature is checked only once.
        """
        if clip.keys() <= self._checked_features:
            return
        self._checked_features |= clip.keys()
        missing = {name: self._list_absent_chunks(name, self._stale_chunks) for name in clip}
        estimate = sum(
            clip[name].nbytes * self._chunks.estimate_clips(numbers)
            for name, numbers in missing.items()
        )
        if (clips := self._chunks.estimate_clips([number])) > PART_SIZE:
            estimate += clips * max(tensor.nbytes for tensor in clip.values())  # to merge the parts
        saved = 0
        for folder in list_part_folders(self._folder, clip):
            with suppress(FileNotFoundError):  # another process has finished the chunk
                saved += sum(part.stat().st_size for part in folder.glob("[!.]*"))
        estimate -= saved
        self._make_room(estimate)
        if estimate <= (free := get_free_space(self._folder)):
            return
        minimum = sum(
            clip[name].nbytes * self._chunks.count_min_clips(numbers, frames)
            for name, numbers in missing.items()
        )
        check_free_space(
            self._folder, minimum - saved, _DISK_REMEDY, ConfigError, "The feature cache"
        )
        _log.warning(
            "The feature cache may not fit in %s. If all clips are as large as the first, it needs "
            "about %s, but only %s is free. If the disk fills up, free some space and rerun.",
            self._folder,
            format_bytes(estimate),
            format_bytes(free),
        )

    def remove_unfinished_files(self) -> bool:
        """Delete the temporary files that predate this object, and return True if any was deleted.

        A killed process leaves one as large as a cache file. Call this only if space is short,
        because the file may still belong to a running process, which must then write it again.
        """
        files = [file for file in self._leftovers if file.exists()]
        for file in files:
            remove_if_possible(file)
        return not all(file.exists() for file in files)

    def _make_room(self, needed: float) -> None:
        if needed > get_free_space(self._folder):
            self.remove_unfinished_files()

    def _list_absent_chunks(self, name: str, numbers: Sequence[int]) -> list[int]:
        """Return the chunks among `numbers` that have no file for the feature `name`."""
        return [n for n in numbers if not get_feature_path(self._folder, n, name).exists()]


def _list_unfinished_files(cache: Path) -> list[Path]:
    """List the temporary files next to the parts of a cache."""
    files: list[Path] = []
    for folder in list_part_folders(cache):
        with suppress(FileNotFoundError):  # another process has finished the chunk
            files += folder.glob(".*")
    return files
