"""Disk-backed feature storage that keeps memory use independent of the number of videos."""

from __future__ import annotations

import tempfile
import weakref
from dataclasses import dataclass
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray


class _Storage:
    """A temporary file that is closed once nothing refers to this object."""

    def __init__(self) -> None:
        self.file: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115 (closed by the finalizer)
        weakref.finalize(self, self.file.close)


@dataclass(frozen=True, slots=True)
class StoredFeatures:
    """A reference to one video's feature vectors in a file."""

    storage: _Storage
    start: int
    """Byte offset of the vectors."""
    shape: tuple[int, int]
    """Shape (N, D) of the vectors."""
    dtype: np.dtype[Any]

    def read(self) -> NDArray[np.float64]:
        """Read the vectors (N, D) as float64."""
        self.storage.file.seek(self.start)
        count, width = self.shape
        content = self.storage.file.read(count * width * self.dtype.itemsize)
        return np.frombuffer(content, self.dtype).reshape(self.shape).astype(np.float64)


class FeatureFile:
    """An anonymous temporary file that stores feature vectors."""

    def __init__(self) -> None:
        self._storage = _Storage()
        self._last: tuple[NDArray[Any], StoredFeatures] | None = None

    def store(self, features: NDArray[Any]) -> StoredFeatures:
        """Append vectors (N, D) to the file and return a reference to them.

        If the same array is passed twice in a row, it is stored only once.
        """
        if self._last is None or self._last[0] is not features:
            start = self._storage.file.seek(0, 2)
            self._storage.file.write(np.ascontiguousarray(features).tobytes())
            count, width = features.shape
            stored = StoredFeatures(self._storage, start, (count, width), features.dtype)
            self._last = features, stored
        return self._last[1]
