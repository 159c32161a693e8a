"""Figures of videos: means and percentages with 95 % intervals.

Videos of one prompt are alike. So intervals are over prompts, each with all of its videos:
functions that take `prompts` take the prompt of each video. A video without a prompt stands alone,
and no `prompts` at all are videos of different ones.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from math import cos, isfinite, pi, sin, sqrt
from typing import Any, Final, Self

import numpy as np
from numpy.typing import NDArray

from demo_t2v.evaluation.errors import TooFewVideosError
from demo_t2v.evaluation.measured_video import MeasuredVideo

ALPHA: Final = 0.05
"""Risk of a false difference, and that an interval does not hold the true value."""
_NORMAL: Final = 1.959964  # 97.5 % quantile of the normal distribution

Values = NDArray[np.float64]
Row = MeasuredVideo
"""Its name in programs for earlier versions."""


@dataclass(frozen=True)
class Estimate:
    """The value of a metric over `count` videos, and its 95 % interval, where it has one."""

    value: float
    interval: tuple[float, float] | None
    count: int
    extra: Mapping[str, float] = field(default_factory=dict)
    """Further values, such as one extrapolated to infinitely many videos."""
    notes: Sequence[str] = ()
    """What a reader of the value must know, one sentence each."""


@dataclass(frozen=True)
class Proportion:
    """`right` of `count` videos."""

    right: int
    count: int
    design_effect: float = 1.0
    """Number of videos that say as much as a single one whose prompt no other video has."""

    @classmethod
    def of(cls, right: Sequence[bool] | NDArray[np.bool_], prompts: Sequence[str] = ()) -> Self:
        """The proportion of the videos (N,) that are right."""
        values = np.array(right, dtype=np.float64)
        return cls(int(values.sum()), len(values), _design_effect(values, prompts))

    @property
    def interval(self) -> tuple[float, float]:
        """95 % score interval (Wilson, 1927), both ends in [0, 1]."""
        if not self.count:
            return 0.0, 1.0
        z, n, p = _NORMAL, self.count / self.design_effect, self.right / self.count
        centre = (p + z * z / (2 * n)) / (1 + z * z / n)
        half_width = z / (1 + z * z / n) * sqrt(p * (1 - p) / n + z * z / (4 * n * n))
        return max(0.0, centre - half_width), min(1.0, centre + half_width)

    def estimate(self, whole: float = 1.0) -> Estimate:
        """The share, where all videos are `whole`: 1 or 100."""
        low, high = self.interval
        value = whole * self.right / self.count
        return Estimate(value, (whole * low, whole * high), self.count)

    def as_json(self) -> dict[str, Any]:
        share = self.right / self.count if self.count else None
        return {"right": self.right, "count": self.count, "share": share, "95%": self.interval}

    def __str__(self) -> str:
        if not self.count:
            return "-"
        low, high = self.interval
        return f"{self.right / self.count:.1%} ({low:.0%} to {high:.0%})"


def mean(
    metric: str, videos: Sequence[MeasuredVideo], _real: Sequence[MeasuredVideo] = ()
) -> Estimate:
    """The mean of a metric over the videos that have a value; real ones do not count.

    Further numbers of a metric have their mean in `extra`. Raises TooFewVideosError.
    """
    return _summarize(metric, videos, estimate_mean)


def percentage(
    metric: str, videos: Sequence[MeasuredVideo], _real: Sequence[MeasuredVideo] = ()
) -> Estimate:
    """The same for values of 100 and 0, which say that a video has a property or lacks it."""
    return _summarize(
        metric, videos, lambda values, prompts: Proportion.of(values > 0, prompts).estimate(100)
    )


def _summarize(
    metric: str,
    videos: Sequence[MeasuredVideo],
    estimate: Callable[[Values, Sequence[str]], Estimate],
) -> Estimate:
    """The `estimate` of the videos whose value is a number, and notes on the others."""
    measured = [row for row in videos if metric in row.findings]
    if not measured:
        problem = "needs prompts: no video has one; name a file by --prompts"
        raise TooFewVideosError(problem if videos else "0 videos: a mean needs at least 1")
    rows = [row for row in measured if isfinite(row.findings[metric].value)]
    if not rows:
        raise TooFewVideosError("the value of no video is a number")
    findings = [row.findings[metric] for row in rows]
    values = np.array([finding.value for finding in findings], dtype=np.float64)
    figure = estimate(values, [row.prompt for row in rows])
    further: dict[str, list[float]] = {}
    for finding in findings:
        for name, value in finding.further.items():
            if isinstance(value, float):
                further.setdefault(name, []).append(value)
    reasons = {
        "have no prompt": len(videos) - len(measured),
        "do not count: their value is not a number": len(measured) - len(rows),
    }
    notes = [f"{count} videos {reason}" for reason, count in reasons.items() if count]
    extra = {name: float(np.mean(each)) for name, each in further.items()}
    return replace(figure, extra=extra, notes=[*notes, *figure.notes])


def estimate_mean(values: Values, prompts: Sequence[str] = ()) -> Estimate:
    """The mean of `values` (N,), N at least 1. A note says why it has no interval."""
    interval, notes = mean_interval(values, prompts), []
    if interval is None:
        units = "prompt" if len(values) > 1 else "video"
        one = len(set(number_prompts(prompts or [""] * len(values)))) == 1
        notes = [
            f"no interval for one {units}" if one else "no interval: all prompts have one value"
        ]
    return Estimate(float(values.mean()), interval, len(values), notes=notes)


def mean_interval(values: Values, prompts: Sequence[str] = ()) -> tuple[float, float] | None:
    """The 95 % interval of the mean of `values` (N,); None for one prompt, and for equal ones.

    It is Student's t interval, with the delete-one-prompt jackknife (Tukey, 1958) as its standard
    error. With as many videos of each prompt, this is the t interval of the prompts' means.
    """
    sums, counts = sum_by_prompt(values, prompts)
    if len(sums) < 2:
        return None
    left_out = (sums.sum() - sums) / (counts.sum() - counts)
    error = sqrt((len(sums) - 1) * left_out.var())
    center = float(values.mean())
    if error <= 1e-12 * abs(center):  # rounding
        return None
    width = student_quantile(len(sums) - 1) * error
    return center - width, center + width


@cache
def student_quantile(degrees: int) -> float:
    """The 97.5 % quantile of Student's t with 1 or more degrees of freedom.

    It inverts the finite series of the distribution (Abramowitz & Stegun, 1964, 26.7.3 and 26.7.4)
    by halving an interval of the angle atan(t / sqrt(degrees)).
    """
    odd = degrees % 2
    steps = np.arange(2 + odd, degrees, 2)
    low, high = 0.0, pi / 2
    while (angle := (low + high) / 2) not in (low, high):
        terms = np.cumprod((steps - 1) / steps * cos(angle) ** 2)
        inside = sin(angle) * (1 + terms.sum())
        if odd:
            inside = 2 / pi * (angle + (degrees > 1) * cos(angle) * inside)
        low, high = (angle, high) if inside < 1 - ALPHA else (low, angle)
    return sqrt(degrees) * sin(low) / cos(low)


def number_prompts(prompts: Sequence[str]) -> list[int]:
    """The number of each video's prompt, from 0 in the order of the videos."""
    numbers: dict[str | int, int] = {}
    keys = (prompt or video for video, prompt in enumerate(prompts))
    return [numbers.setdefault(key, len(numbers)) for key in keys]


def sum_by_prompt(values: Values, prompts: Sequence[str]) -> tuple[Values, Values]:
    """The sum of the values (N,) of each prompt, and their number, in the order of the prompts."""
    numbers = number_prompts(prompts or [""] * len(values))
    sums, counts = np.bincount(numbers, values), np.bincount(numbers)
    return sums.astype(np.float64), counts.astype(np.float64)


def _design_effect(right: Values, prompts: Sequence[str]) -> float:
    """How much more the share of `right` (N,) varies than that of independent videos; at least 1.

    (Rao & Scott, "A simple method for the analysis of clustered binary data", 1992.) Where nearly
    all videos are right, or wrong, they do not tell how alike those of a prompt are. So two prompts
    are added, one with right videos alone and one with wrong ones.
    """
    sums, counts = sum_by_prompt(right, prompts)
    if len(sums) == len(right):
        return 1.0
    size = counts.mean()
    sums, counts = np.append(sums, [0, size]), np.append(counts, [size, size])
    mean = sums.sum() / counts.sum()
    independent = counts.sum() * mean * (1 - mean)
    return max(1.0, float(np.square(sums - counts * mean).sum() / independent))
