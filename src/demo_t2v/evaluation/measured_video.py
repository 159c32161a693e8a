"""Per-video metadata and metric outputs."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from demo_t2v.evaluation.stored_features import StoredFeatures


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
