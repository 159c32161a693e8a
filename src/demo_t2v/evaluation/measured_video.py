"""Per-video metadata and metric outputs.

Features are stored on disk, so that memory use does not depend on the number of videos.
"""

from __future__ import annotations

import math
import tempfile
import weakref
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True)
class MetricOutput:
    """The output of one metric for one video."""

    value: Any
    """The primary output: a scalar or features."""
    further: Mapping[str, Any] = field(default_factory=dict)
    """Additional named numbers or strings."""


@dataclass(frozen=True)
class BenchmarkDesign:
    """The relation between prompts and real videos, which determines how both are resampled."""

    fixed_classes: bool = False
    """True if the prompts are a fixed set of classes instead of a sample."""
    captions: Mapping[str, str] = field(default_factory=dict)
    """The prompt that describes each real video, keyed by the video's name."""
    several_captions: bool = False
    """True if several prompts describe the same real video."""


@dataclass(frozen=True, eq=False)
class MeasuredVideo(Mapping[str, Any]):
    """A video's metadata together with the outputs of all metrics.

    An instance can also be used as a mapping, with the same keys as a video entry in a result file.
    Metadata is keyed by field name, primary outputs by metric name, and additional outputs by a
    string of the form `METRIC, NAME`.
    """

    name: str = ""
    prompt: str = ""
    sha256: str = ""
    frames: int = 0
    height: int = 0
    width: int = 0
    fps: float = 0.0
    seed: int | None = None
    motion: str | None = None
    """The motion prompt of the video's row in the prompt file."""
    findings: Mapping[str, MetricOutput] = field(default_factory=dict)
    """The outputs, keyed by metric name.

    Metrics that need a prompt are omitted if the video has no prompt.
    """
    design: BenchmarkDesign = field(default=BenchmarkDesign(), repr=False)

    @cached_property
    def _values(self) -> dict[str, Any]:
        values = {k: v for k, v in vars(self).items() if k not in ("findings", "design")}
        values = {key: value for key, value in values.items() if value is not None}
        for metric, finding in self.findings.items():
            values[metric] = finding.value
            values |= {f"{metric}, {name}": value for name, value in finding.further.items()}
        return values

    def __getitem__(self, key: str) -> Any:
        return self._values[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def as_json(self) -> dict[str, Any]:
        """Return the JSON-serializable values, omitting features and non-finite numbers."""
        return {
            key: value
            for key, value in self.items()
            if not isinstance(value, StoredFeatures)
            and (not isinstance(value, float) or math.isfinite(value))
        }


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
