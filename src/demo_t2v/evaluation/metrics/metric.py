"""The `Metric` interface: a per-video function plus a way to aggregate its values."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Literal, Self

from demo_t2v.evaluation.measured_video import MeasuredVideo
from demo_t2v.evaluation.metrics import FVD_NAME
from demo_t2v.evaluation.statistics import Estimate, summarize_mean

if TYPE_CHECKING:
    from demo_t2v.evaluation.extractors.base import VideoFeatureExtractor

Better = Literal["higher", "lower", ""]
"""The direction in which a metric improves, or "" if neither direction is better."""


@dataclass(frozen=True)
class Metric:
    """A per-video metric, its aggregation, and the metadata recorded with its results."""

    name: str
    """Display name, such as `FVD (I3D)`."""
    function: Callable[..., Any]
    """The function to apply to each video.

    The function accepts a `VideoClip` and, if the metric uses a feature extractor, a `network`
    argument.

    The function returns a scalar, a dict, or a NumPy array of features (N, D) for `summary`. The
    first entry of a dict is the primary value, and the other entries may be strings. The function
    returns None if a required prompt is missing, and raises EvaluationError if the video cannot be
    evaluated.
    """
    better: Better = ""
    """The direction in which the metric improves."""
    summary: Callable[[str, Sequence[MeasuredVideo], Sequence[MeasuredVideo]], Estimate] = (
        summarize_mean
    )
    """Aggregation function, called with the metric name, generated videos and real videos."""
    depends_on: Mapping[str, Any] = field(default_factory=dict)
    """JSON-serializable settings that affect the result."""
    notes: Sequence[str] = ()
    """Caveats for interpreting the result, one sentence each."""
    needs_real: bool = False
    """True if the metric compares against real videos."""
    needs_one_size: bool = False
    """True if all videos must have the same size and length."""
    min_frames: int = 1
    """Minimum number of frames per video."""
    bounds: tuple[float, float] = (-inf, inf)
    """Range of possible values, to which the confidence interval is clipped."""
    min_videos: int = 1
    """Minimum number of generated videos, and of any real videos. Checked only by benchmarks."""
    min_prompts: int = 1
    """Minimum number of distinct prompts. Checked only by benchmarks."""

    def with_extractor(self, network: VideoFeatureExtractor) -> Self:
        """Return a copy of the metric that uses `network` as its feature extractor.

        The extractor is recorded in the name and settings of the copy.
        """
        return replace(
            self,
            name=format_variant_name(self.name, network.variant),
            function=partial(self.function, network=network),
            depends_on={**network.cache_key_settings, **self.depends_on},
            notes=(*self.notes, *network.notes),
        )


def describe_shortage(metric: Metric, prompts: Sequence[str], num_real: int) -> str:
    """Explain why there are too few videos, or return "". `prompts` has one entry per video."""
    counts = {
        "distinct prompts": (metric.min_prompts, len(set(prompts))),
        "generated videos": (metric.min_videos, len(prompts)),
        "real videos": (metric.min_videos if metric.needs_real else 0, num_real),
    }
    for label, (minimum, count) in counts.items():
        if count < minimum:
            return f"This metric requires at least {minimum} {label}, but got {count}."
    return ""


def format_variant_name(metric: str, variant: str) -> str:
    """Append the extractor variant, if any, to a metric name."""
    return f"{metric} ({variant})" if variant else metric


def split_variant_name(name: str) -> tuple[str, str]:
    """Invert `format_variant_name`. Result files identify a metric only by this combined name."""
    metric, _, variant = name.partition(" (")
    return metric, variant.removesuffix(")")


def is_fvd(name: str) -> bool:
    """Return True if `name` is that of FVD with any extractor."""
    return split_variant_name(name)[0] == FVD_NAME
