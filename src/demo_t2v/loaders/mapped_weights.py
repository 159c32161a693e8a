"""Notice writes to the weight files that a loaded model still reads.

Weights in RAM are memory-mapped, so they follow a file that is overwritten in place, as by `cp`.
A file that is deleted, or replaced by renaming, keeps its content for the loaded model.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from demo_t2v.core.errors import WeightsChangedError
from demo_t2v.loaders.fingerprint import hash_file, read_stored_fingerprint
from demo_t2v.loaders.weight_variants import get_weights_folder, list_component_weight_files


class _Stamp(NamedTuple):
    inode: int
    size: int
    written: int
    changed: int
    """The time of the last change, also of permissions and links. No program can set it back."""


class MappedWeights:
    """Watches weight files. Create it before they are loaded.

    A file is hashed again only if its times change, and only its content decides.

    Args:
        name: The model's name, for the error.
        files: The files to watch.
    """

    def __init__(self, name: str, files: Iterable[Path]) -> None:
        self._name = name
        self._stamps = _read_stamps(files)
        self._hashes = {file: _hash_if_readable(file) for file in self._stamps}
        self._has_changed = False

    def has_changed(self, was_loading: bool = False) -> bool:
        """Return True if the model may have read other weights. A True result is final.

        Pass `was_loading` right after loading, because the model may have read a replaced file.
        """
        for file, stamp in _read_stamps(self._stamps).items():
            known = self._stamps[file]
            if (
                self._has_changed
                or stamp == known
                or not (was_loading or stamp.inode == known.inode)
            ):
                continue
            if _hash_if_readable(file) == self._hashes[file]:
                self._stamps[file] = stamp
            else:
                self._has_changed = True
        return self._has_changed

    def check(self, was_loading: bool = False) -> None:
        """Raise WeightsChangedError if `has_changed`."""
        if self.has_changed(was_loading):
            raise WeightsChangedError.of(self._name)

    def read_write_times(self) -> list[int]:
        """Return the files' modification times, which also reveal a write that was undone."""
        return [stamp.written for stamp in _read_stamps(self._stamps).values()]


def watch_component(folder: Path) -> MappedWeights:
    """Watch the weight files of one component, such as a VAE."""
    return MappedWeights(str(folder), list_component_weight_files(folder))


def list_weight_files(*models: Path) -> list[Path]:
    """List the safetensors files of the components in model folders.

    Converted models in the cache are omitted, because their files are never hashed or rewritten.
    """
    own = [model for model in models if not read_stored_fingerprint(model)]
    folders = {get_weights_folder(component) for model in own for component in model.glob("*/")}
    return [file for folder in folders for file in folder.glob("*.safetensors")]


def _hash_if_readable(file: Path) -> str | None:
    with suppress(OSError):
        return hash_file(file)
    return None


def _read_stamps(files: Iterable[Path]) -> dict[Path, _Stamp]:
    stamps = {}
    for file in files:
        with suppress(OSError):
            stat = file.stat()
            stamps[file] = _Stamp(stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)
    return stamps
