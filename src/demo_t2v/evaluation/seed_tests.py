"""Student's t-tests and intervals across training seeds, with one value for each run.

The videos of one run share its weights, so the run is the unit of analysis.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import pi, sqrt, tan
from statistics import fmean, variance
from typing import Final

from demo_t2v.evaluation.paired_tests import PairedTestResult, apply_holm_correction
from demo_t2v.evaluation.statistics import ALPHA

PAIRED: Final = "paired t-test"
WELCH: Final = "Welch's t-test"
_ROUNDING_ERROR: Final = 1e-12
_BISECTIONS: Final = 40

SeedValues = Mapping[int, float]
"""A metric's value for each run of one method, by training seed."""


@dataclass(frozen=True)
class SeedTestResult(PairedTestResult):
    """The result of a t-test, whose `count` is the number of runs of both methods together."""


@dataclass(frozen=True)
class TTest:
    """A difference between the means of two methods, with its standard error."""

    difference: float
    error: float
    degrees: float
    count: int
    method: str

    @property
    def p(self) -> float:
        """The two-sided p-value, without a correction."""
        return _compute_tails(self.difference / self.error, self.degrees)


def make_t_test(first: SeedValues, second: SeedValues) -> TTest | None:
    """Test first minus second, which both need two runs. Returns None if there is no variance.

    The test is paired if both have the same seeds, and otherwise Welch's (1947).
    """
    samples = [[*first.values()], [*second.values()]]
    values = [*samples[0], *samples[1]]
    difference, method = fmean(samples[0]) - fmean(samples[1]), WELCH
    if first.keys() == second.keys():
        samples, method = [[first[seed] - second[seed] for seed in first]], PAIRED
    parts = [(variance(sample) / len(sample), len(sample) - 1) for sample in samples]
    error = sqrt(sum(part for part, _ in parts))
    if error <= _ROUNDING_ERROR * max(map(abs, values)):
        return None
    # The Welch-Satterthwaite equation, which gives n - 1 for a single sample.
    degrees = 1 / sum((part / error**2) ** 2 / own for part, own in parts)
    return TTest(difference, error, degrees, len(values), method)


def correct_t_tests(tests: Sequence[TTest]) -> list[SeedTestResult]:
    """Apply Holm's correction. An interval then excludes 0 only if its test is significant."""
    results = []
    for test, p in zip(tests, apply_holm_correction([test.p for test in tests]), strict=True):
        half_width = _invert_tails(ALPHA * test.p / p, test.degrees) * test.error
        interval = test.difference - half_width, test.difference + half_width
        results.append(SeedTestResult(test.difference, interval, p, test.count, test.method))
    return results


def _compute_tails(t: float, degrees: float) -> float:
    """Compute P(|T| > |t|) for Student's t distribution (Abramowitz & Stegun, 1964, 26.7.1)."""
    from mpmath import betainc  # only comparisons over seeds need it

    tails = betainc(degrees / 2, 0.5, 0, degrees / (degrees + t * t), regularized=True)
    return max(1e-300, float(tails))  # can underflow to 0


def _invert_tails(alpha: float, degrees: float) -> float:
    """Find the t whose two tails have the probability `alpha`, by bisection on atan(t)."""
    low, high = 0.0, pi / 2
    for _ in range(_BISECTIONS):
        angle = (low + high) / 2
        low, high = (angle, high) if _compute_tails(tan(angle), degrees) > alpha else (low, angle)
    return tan(high)
