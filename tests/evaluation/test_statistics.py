"""Tests for intervals and paired tests: known values, simulated coverage and clustering."""

import math
from itertools import product

import numpy as np
import pytest

from demo_t2v.evaluation.errors import TooFewVideosError
from demo_t2v.evaluation.measured_video import MeasuredVideo, MetricOutput
from demo_t2v.evaluation.paired_tests import (
    MCNEMAR,
    SIGN_FLIPS,
    apply_holm_correction,
    mcnemar_test,
    run_paired_tests,
)
from demo_t2v.evaluation.statistics import (
    Proportion,
    compute_mean_interval,
    compute_student_t_quantile,
    estimate_mean,
    summarize_mean,
    summarize_percentage,
)


def paired_test(first, second, prompts=()):
    return run_paired_tests([(first, second, prompts)])[0]


def sign_flip_test(differences):
    """Return the p-value for one video per prompt."""
    prompts = [str(number) for number in range(len(differences))]
    return run_paired_tests([(differences, np.zeros(len(differences)), prompts)])[0].p


def test_mcnemar_is_a_binomial_test_on_discordant_pairs():
    assert mcnemar_test(8, 2) == pytest.approx(
        2 * (1 + 10 + 45) / 1024
    )  # 2 P(at most 2 of 10 heads)
    assert mcnemar_test(0, 6) == pytest.approx(2 / 64)
    assert mcnemar_test(3, 3) == mcnemar_test(0, 0) == 1


def test_binary_values_use_mcnemar():
    first = [100] * 8 + [0] * 2 + [100] * 5 + [0] * 5
    second = [0] * 8 + [100] * 2 + [100] * 5 + [0] * 5
    test = paired_test(first, second)
    assert (test.method, test.count, test.difference) == (MCNEMAR, 20, 30)
    assert test.p == mcnemar_test(8, 2)
    # Agresti & Min give 6/22 +- 1.96 sqrt((11/22 - (6/22)^2) / 22), which starts at 0.011. The
    # interval is extended to 0 because p is 0.11.
    assert test.interval == (0, pytest.approx(54.534, abs=0.01))
    # Models that agree on every video could still differ by 1.96 sqrt((1 / 20) / 20).
    test = paired_test([1] * 17 + [0], [1] * 17 + [0])
    assert (test.method, test.difference, test.p) == (MCNEMAR, 0, 1)
    assert test.interval == pytest.approx((-0.098, 0.098), abs=0.0001)


@pytest.mark.parametrize(
    ("differences", "p"),
    [
        ([1, 2, 3], 2 / 8),  # +++ and ---
        ([1, 2, 3, 0, 0], 2 / 8),  # a zero has no sign
        ([3, 1, -1], 6 / 8),  # sums 5 3 3 1 -1 -3 -3 -5, observed 3
        ([0, 0], 1),
        ([0.1, 0.2, 0.3, -0.6], 1),  # the sum is 0 up to rounding
    ],
)
def test_sign_flip_test_is_exact_for_small_samples(differences, p):
    assert sign_flip_test(np.array(differences, float)) == pytest.approx(p)


def test_random_flips_agree_with_all_flips():
    differences = np.random.default_rng(3).normal(0.4, 1, 15)
    signs = np.array(list(product((-1, 1), repeat=15)))
    exact = (np.abs(signs @ differences) >= abs(differences.sum()) - 1e-9).mean()
    assert sign_flip_test(differences) == pytest.approx(exact, abs=0.015)
    assert sign_flip_test(differences) == sign_flip_test(differences)


def test_pairing_removes_shared_variance():
    rng = np.random.default_rng(1)
    video = rng.normal(5, 10, 200)
    one, other = video + rng.normal(1, 1, 200), video + rng.normal(0, 1, 200)
    test, back = paired_test(one, other), paired_test(other, one)
    assert test.method == SIGN_FLIPS
    low, high = test.interval
    assert low < 1 < high
    # 1.96 standard errors of sqrt(2 / 200) on each side.
    assert high - low == pytest.approx(2 * 1.96 * 0.1, rel=0.2)
    assert (back.difference, back.p) == (pytest.approx(-test.difference), test.p)
    assert back.interval == pytest.approx((-high, -low), abs=0.05)


def test_single_or_identical_pairs_are_not_significant():
    for one, other in (([1.5], [0.5]), ([100] * 9, [100] * 9)):
        test = paired_test(one, other)
        assert (test.p, test.interval) == (1, None)


def test_holm_multiplies_the_smallest_p_by_the_number_of_tests():
    # Sorted: 0.01 0.03 0.04. Times 3 2 1: 0.03 0.06 0.04, then made non-decreasing.
    assert apply_holm_correction([0.01, 0.04, 0.03]) == pytest.approx([0.03, 0.06, 0.06])
    assert apply_holm_correction([0.9, 0.8]) == [1, 1]
    assert apply_holm_correction([]) == []


def test_mean_interval_matches_the_t_interval():
    values = np.random.default_rng(1).normal(5, 1, 400)
    low, high = compute_mean_interval(values)
    assert high - low == pytest.approx(2 * 1.966 * values.std(ddof=1) / 20, rel=1e-3)
    # The mean is 2, the standard error is 1 / sqrt(3), and the t quantile is 4.3027.
    assert compute_mean_interval(np.array([1.0, 2, 3])) == pytest.approx(
        (-0.4841, 4.4841), abs=1e-4
    )


def test_student_quantiles_match_published_tables() -> None:
    table = {1: 12.7062, 2: 4.3027, 3: 3.1824, 4: 2.7764, 9: 2.2622, 30: 2.0423, 1000: 1.9623}
    for degrees, quantile in table.items():
        assert compute_student_t_quantile(degrees) == pytest.approx(quantile, abs=5e-5)


@pytest.mark.parametrize(
    ("values", "prompts", "note"),
    [
        ([3], [], "one video"),
        ([3, 4], ["a", "a"], "one prompt"),
        ([0.1, 0.1, 0.1], [], "same value"),
    ],
)
def test_missing_interval_is_explained_in_a_note(values, prompts, note) -> None:
    estimate = estimate_mean(np.array(values, float), prompts)
    assert estimate.interval is None
    assert [note in text for text in estimate.notes] == [True]


@pytest.mark.parametrize("summarize", [summarize_mean, summarize_percentage])
@pytest.mark.parametrize("count", [1, 2, 3])
def test_an_interval_needs_three_videos(summarize, count: int) -> None:
    videos = [MeasuredVideo(findings={"moves": MetricOutput(value)}) for value in (0, 100, 100)]
    assert (summarize("moves", videos[:count]).interval is None) == (count < 3)


def test_non_finite_values_are_excluded() -> None:
    values = (1.0, math.nan, 3.0, math.inf)
    videos = [
        *(MeasuredVideo(findings={"blur": MetricOutput(value)}) for value in values),
        MeasuredVideo(),
    ]
    estimate = summarize_mean("blur", videos)
    assert (estimate.value, estimate.count) == (2, 2)
    assert estimate.notes == [
        "skipped 1 video without a prompt",
        "skipped 2 videos with a non-finite value",
        "no confidence interval because there are only two videos",
    ]
    with pytest.raises(TooFewVideosError, match="NaN"):
        summarize_mean("blur", videos[1:2])


def coverage(intervals, truth: float) -> float:
    """Return the fraction of intervals that contain the true value."""
    return np.mean([low <= truth <= high for low, high in intervals])


@pytest.mark.slow
@pytest.mark.parametrize("prompts", [2, 5, 10, 40])
def test_mean_intervals_have_95_percent_coverage(prompts: int) -> None:
    """Covers one video per prompt, and one to four correlated videos per prompt."""
    rng = np.random.default_rng(1)
    one_each = [compute_mean_interval(rng.normal(3, 1, prompts)) for _ in range(4000)]
    several = []
    for _ in range(4000):
        owners = np.repeat(np.arange(prompts), rng.integers(1, 5, prompts))
        values = rng.normal(3, 1, prompts)[owners] + rng.normal(0, 0.5, len(owners))
        several.append(compute_mean_interval(values, [*map(str, owners)]))
    for intervals in (one_each, several):
        assert 0.93 < coverage(intervals, 3) < 0.97


@pytest.mark.parametrize("prompts", [6, 9, 20])
def test_difference_intervals_have_95_percent_coverage(prompts: int) -> None:
    """Intervals must also contain 0 exactly when the test is not significant."""
    rng = np.random.default_rng(2)
    tests = [
        paired_test(rng.normal(0.5, 1, prompts), rng.normal(0, 1, prompts)) for _ in range(400)
    ]
    assert 0.93 < coverage([test.interval for test in tests], 0.5) < 0.98
    for test in tests:
        low, high = test.interval
        assert (low <= 0 <= high) == (test.p >= 0.05)


def test_proportion_difference_intervals_have_95_percent_coverage() -> None:
    """Covers 50 independent videos, and 25 prompts with correlated videos."""
    rng = np.random.default_rng(3)
    for prompts, videos in ((50, 1), (25, 4)):
        owners = [*map(str, np.repeat(np.arange(prompts), videos))]
        intervals = []
        for _ in range(400):
            chances = rng.beta(2, 1, (prompts, 1)), rng.beta(1, 1, (prompts, 1))  # 2 / 3 and 1 / 2
            one, other = (rng.random((prompts, videos)) < chance for chance in chances)
            intervals.append(paired_test(one.ravel(), other.ravel(), owners).interval)
        assert 0.93 < coverage(intervals, 2 / 3 - 1 / 2) < 0.97


def test_proportion_intervals_agree_with_mcnemar() -> None:
    for more, less, same in product(range(1, 16), range(16), (1, 30, 500)):
        one = np.repeat([1, 0, 1], (more, less, same))
        test = paired_test(one, np.repeat([0, 1, 1], (more, less, same)))
        low, high = test.interval
        assert (low <= 0 <= high) == (test.p >= 0.05)


def test_too_few_prompts_give_no_difference_interval() -> None:
    """Five prompts can never reach p < 0.05."""
    differences = np.array([1, 2, 3, 4, 5.5, 7])
    for count, interval in ((3, None), (5, None), (6, (1, 7))):
        test = paired_test(differences[:count], np.zeros(count))
        assert (test.interval, test.p) == (interval, 2 / 2**count)


def test_intervals_are_adjusted_along_with_p_values() -> None:
    rng = np.random.default_rng(4)
    zeros, names = np.zeros(12), [*map(str, range(12))]
    pairs = [(rng.normal(0.7, 1, 12), zeros, names) for _ in range(8)]
    pairs += [(np.repeat([1, 0], (count, 12 - count)), zeros, names) for count in (6, 8, 10)]
    alone, adjusted = [paired_test(*pair) for pair in pairs], run_paired_tests(pairs)
    assert [test.p for test in adjusted] == apply_holm_correction([test.p for test in alone])
    contradictions = 0
    for one, test in zip(alone, adjusted, strict=True):
        low, high = test.interval
        assert low <= one.interval[0] < one.interval[1] <= high
        assert (low <= 0 <= high) == (test.p >= 0.05)
        contradictions += one.interval[0] > 0 and test.p >= 0.05
    assert contradictions  # unadjusted intervals would contradict the adjusted p-values


def test_clustering_restores_coverage_for_correlated_grid_cells() -> None:
    """In an 8x4 grid of contents and motions, each content is correct for all motions or none."""
    rng = np.random.default_rng(5)
    contents = [*map(str, np.repeat(np.arange(8), 4))]
    grids = [np.repeat(rng.random(8) < 0.6, 4) for _ in range(1000)]
    clustered = coverage([Proportion.from_flags(grid, contents).interval for grid in grids], 0.6)
    independent = coverage([Proportion.from_flags(grid).interval for grid in grids], 0.6)
    assert independent < 0.8 < 0.93 < clustered


def test_identical_videos_of_a_prompt_count_as_one() -> None:
    """Duplicates change neither intervals nor tests."""
    rng = np.random.default_rng(5)
    prompts = [f"prompt {number}" for number in range(20)]
    one, other = rng.normal(1, 1, 20), rng.normal(0, 1, 20)
    correct_a, correct_b = one > 0.5, other > 0.5

    def repeated(values):
        return np.repeat(values, 5)

    def summarize(test):
        return test.difference, *test.interval, test.p, test.method

    texts = repeated(prompts).tolist()
    assert compute_mean_interval(repeated(one), texts) == pytest.approx(compute_mean_interval(one))
    expected = Proportion.from_flags(correct_a).interval
    assert Proportion.from_flags(repeated(correct_a), texts).interval == pytest.approx(expected)
    assert Proportion.from_flags([True] * 100, texts).interval == pytest.approx(
        Proportion(20, 20).interval
    )
    for first, second in ((one, other), (100 * correct_a, 100 * correct_b)):
        test = paired_test(repeated(first), repeated(second), texts)
        assert summarize(test) == (*map(pytest.approx, summarize(paired_test(first, second))),)
        assert test.count == 100


def test_summaries_cluster_videos_by_prompt() -> None:
    values = [0, 100, 100, 0, 100, 100, 100, 0, 0, 100]
    once = [
        MeasuredVideo(prompt=str(number), findings={"moves": MetricOutput(value)})
        for number, value in enumerate(values)
    ]
    for summary in (summarize_mean, summarize_percentage):
        estimate, repeated = summary("moves", once), summary("moves", once * 5)
        assert (repeated.value, repeated.count) == (estimate.value, 50)
        assert repeated.interval == pytest.approx(estimate.interval)


def test_uncorrelated_videos_of_a_prompt_count_as_nearly_independent() -> None:
    rng = np.random.default_rng(6)
    values, prompts = rng.normal(size=1000), [str(number // 5) for number in range(1000)]
    intervals = [
        (compute_mean_interval(values, prompts), compute_mean_interval(values)),
        (
            Proportion.from_flags(values > 0, prompts).interval,
            Proportion.from_flags(values > 0).interval,
        ),
    ]
    for clustered, independent in intervals:
        assert np.ptp(clustered) == pytest.approx(np.ptp(independent), rel=0.1)


def test_videos_with_empty_or_unique_prompts_are_independent() -> None:
    values = np.random.default_rng(7).normal(size=30)
    for prompts in ([""] * 30, [*map(str, range(30))]):
        assert compute_mean_interval(values, prompts) == compute_mean_interval(values)
        assert Proportion.from_flags(values > 0, prompts) == Proportion.from_flags(values > 0)
        assert paired_test(values, -values, prompts) == paired_test(values, -values)
    assert compute_mean_interval(values, ["one"] * 30) is None
    assert paired_test(values > -9, values > 0, ["one"] * 30).p == 1


def test_p_value_below_float_range_keeps_its_interval():
    (test,) = run_paired_tests([([100.0] * 2400 + [0.0] * 600, [0.0] * 3000, ())])
    assert 0 < test.p < 1e-299
    assert 78 < test.interval[0] < test.difference < test.interval[1] < 82


def test_a_large_difference_is_significant_among_over_500_tests():
    zeros, values = np.zeros(30), np.random.default_rng(0).normal(size=(600, 30))
    tests = run_paired_tests([(row, zeros, ()) for row in (values[0] + 9, *values)])
    assert [test.p < 0.05 for test in tests[:3]] == [True, False, False]
    assert tests[0].interval[0] > 0


def test_batched_tests_keep_their_order_and_p_values():
    rng = np.random.default_rng(0)
    pairs = [(rng.normal(0.5, 1, count), np.zeros(count), ()) for count in (20, 9, 20, 30, 9)]
    alone, together = [paired_test(*pair) for pair in pairs], run_paired_tests(pairs)
    assert [test.difference for test in together] == [test.difference for test in alone]
    assert [test.p for test in together] == apply_holm_correction([test.p for test in alone])
