"""Disk-backed feature storage that keeps memory use independent of the number of videos."""

from __future__ import annotations

import tempfile
from dataclasses import dataclass
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True, slots=True)
class StoredFeatures:
    """A reference to one video's feature vectors in a file."""

    file: IO[bytes]
    start: int
    """Byte offset of the vectors."""
    shape: tuple[int, int]
    """Shape (N, D) of the vectors."""
    dtype: np.dtype[Any]

    def read(self) -> NDArray[np.float64]:
        """Read the vectors (N, D) as float64."""
        self.file.seek(self.start)
        count, width = self.shape
        content = self.file.read(count * width * self.dtype.itemsize)
        return np.frombuffer(content, self.dtype).reshape(self.shape).astype(np.float64)


class FeatureFile:
    """An anonymous temporary file that stores feature vectors."""

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile()  # noqa: SIM115 (lives as long as its features)
        self._last: tuple[NDArray[Any], StoredFeatures] | None = None

    def store(self, features: NDArray[Any]) -> StoredFeatures:
        """Append vectors (N, D) to the file and return a reference to them.

        If the same array is passed twice in a row, it is stored only once.
        """
        if self._last is None or self._last[0] is not features:
            start = self._file.seek(0, 2)
            self._file.write(np.ascontiguousarray(features).tobytes())
            count, width = features.shape
            stored = StoredFeatures(self._file, start, (count, width), features.dtype)
            self._last = features, stored
        return self._last[1]
