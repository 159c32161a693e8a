"""What a metric is: a function of one video, and what makes a figure of its values."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Self

from demo_t2v.evaluation.measured_video import MeasuredVideo
from demo_t2v.evaluation.statistics import Estimate, mean

if TYPE_CHECKING:
    from demo_t2v.evaluation.networks.network import FeatureNetwork

Better = Literal["higher", "lower", ""]
"""Which values of a metric are better; empty where neither is."""


@dataclass(frozen=True)
class Metric:
    """A function of one video, and what its results state."""

    name: str
    """The name in tables, such as `FVD (I3D)`."""
    function: Callable[..., Any]
    """What it gives for a `VideoClip`, with the network behind it if the metric has one.

    It is a value; or several by name, the metric's own first, others may be texts; or features
    (N, D) for `summary`; or None for a video without a prompt that it needs. Raises EvaluationError
    for a video that it cannot measure.
    """
    better: Better = ""
    """Which values are better."""
    summary: Callable[[str, Sequence[MeasuredVideo], Sequence[MeasuredVideo]], Estimate] = mean
    """The figure, from the name and the rows of the generated and the real videos."""
    depends_on: Mapping[str, Any] = field(default_factory=dict)
    """Everything that the figure depends on beside the videos, as JSON values."""
    notes: Sequence[str] = ()
    """What a reader of the figure must know, one sentence each."""
    needs_real: bool = False
    """Whether it compares with real videos."""
    needs_one_size: bool = False
    """Whether all videos must have one size and one length."""
    min_frames: int = 1
    """The fewest frames of a video that it can measure."""

    def by(self, network: FeatureNetwork) -> Self:
        """The metric by a network, which its name and its results state."""
        return replace(
            self,
            name=variant_name(self.name, network.variant),
            function=partial(self.function, network=network),
            depends_on={**network.depends_on, **self.depends_on},
            notes=(*self.notes, *network.notes),
        )


def variant_name(metric: str, variant: str) -> str:
    """The name of a metric by a network."""
    return f"{metric} ({variant})" if variant else metric
