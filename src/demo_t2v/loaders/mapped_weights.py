"""Notice writes to the weight files that a loaded model still reads.

Weights in RAM are memory-mapped, so they follow a file that is overwritten in place, as by `cp`.
A file that is deleted, or replaced by renaming, keeps its content for the loaded model.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from demo_t2v.core.errors import UserError, WeightsChangedError
from demo_t2v.loaders.weight_variants import get_weights_folder


class _Stamp(NamedTuple):
    inode: int
    written: tuple[int, int]
    """The size and the modification time."""
    changed: int
    """The time of the last change, also of permissions and links. No program can set it back."""


class MappedWeights:
    """Watches weight files. Create it before they are loaded.

    Args:
        name: The model's name, for the error.
        files: The files to watch.
        identify: Returns the current hashes of the files. Without it, only their times count.
    """

    def __init__(
        self, name: str, files: Iterable[Path], identify: Callable[[], object] = lambda: None
    ) -> None:
        self._name, self._identify = name, identify
        self._stamps = _read_stamps(files)
        self._hashes = identify()
        self._has_changed = False

    def has_changed(self, is_idle: bool = False) -> bool:
        """Return True if the model may have read other weights. A True result is final.

        A file that was written to and has its original content again counts as unchanged only if
        the model `is_idle`, which means that it has not run since the previous check.
        """
        stamps = {
            file: stamp
            for file, stamp in _read_stamps(self._stamps).items()
            if stamp != self._stamps[file] and stamp.inode == self._stamps[file].inode
        }
        if stamps and not self._has_changed:
            is_written = any(stamps[file].written != self._stamps[file].written for file in stamps)
            self._has_changed = (is_written and not is_idle) or not self._has_same_hashes()
            self._stamps |= stamps
        return self._has_changed

    def check(self, is_idle: bool = False) -> None:
        """Raise WeightsChangedError if `has_changed`."""
        if self.has_changed(is_idle):
            raise WeightsChangedError.of(self._name)

    def _has_same_hashes(self) -> bool:
        with suppress(OSError, UserError):
            return self._identify() == self._hashes
        return False


def list_weight_files(*models: Path) -> list[Path]:
    """List the safetensors files of the components in model folders."""
    folders = {get_weights_folder(component) for model in models for component in model.glob("*/")}
    return [file for folder in folders for file in folder.glob("*.safetensors")]


def _read_stamps(files: Iterable[Path]) -> dict[Path, _Stamp]:
    stamps = {}
    for file in files:
        with suppress(OSError):
            stat = file.stat()
            stamps[file] = _Stamp(stat.st_ino, (stat.st_size, stat.st_mtime_ns), stat.st_ctime_ns)
    return stamps
