"""Tests across training seeds, and the report that averages the runs of each label."""

from dataclasses import replace
from math import sqrt

import pytest

from demo_t2v.evaluation.benchmark_config import FeatureExtractorConfig
from demo_t2v.evaluation.folder_scores import FolderScorer
from demo_t2v.evaluation.report.rendering import render_report
from demo_t2v.evaluation.report.sections import FIXED_WEIGHTS_NOTE, compare_with_baseline
from demo_t2v.evaluation.report.seeds import ScoredRun, compare_runs
from demo_t2v.evaluation.results import EvaluationResults, MetricResult
from demo_t2v.evaluation.seed_tests import PAIRED, WELCH, correct_t_tests, make_t_test
from demo_t2v.evaluation.statistics import Estimate

# Student's sleep data. The expected values are those of R's `t.test`.
DRUG_1 = [0.7, -1.6, -0.2, -1.2, -0.1, 3.4, 3.7, 0.8, 0.0, 2.0]
DRUG_2 = [1.9, 0.8, 1.1, 0.1, -0.1, 4.4, 5.5, 1.6, 4.6, 3.4]


@pytest.mark.parametrize(
    ("first_seed", "method", "degrees", "p", "interval"),
    [
        (0, PAIRED, 9, 0.002833, (-2.4598858, -0.7001142)),
        (1, WELCH, 17.776, 0.07939, (-3.3654832, 0.2054832)),  # nine shared seeds are too few
    ],
)
def test_t_test_matches_the_reference(first_seed, method, degrees, p, interval):
    second = dict(reversed([*enumerate(DRUG_2, first_seed)]))  # pairs by seed, not by position
    test = make_t_test(dict(enumerate(DRUG_1)), second)
    (result,) = correct_t_tests([test])
    assert (result.method, result.difference) == (method, pytest.approx(-1.58))
    assert (test.degrees, result.p) == pytest.approx((degrees, p), rel=1e-4)
    assert result.interval == pytest.approx(interval, abs=1e-6)


def test_correction_widens_the_intervals_with_the_p_values():
    zeros = dict.fromkeys(range(3), 0.0)
    tests = [make_t_test({0: mean - 1, 1: mean, 2: mean + 1}, zeros) for mean in (3, 0, 9)]
    raw = [1 - t / sqrt(2 + t * t) for t in (3 * sqrt(3), 0, 9 * sqrt(3))]  # 2 degrees of freedom
    results = correct_t_tests(tests)
    assert raw[0] < 0.05
    assert [result.p for result in results] == pytest.approx([2 * raw[0], 1, 3 * raw[2]])
    assert [result.interval[0] > 0 for result in results] == [False, False, True]


def make_results(subject, blur, prompts=2, **settings):
    rows = [
        {"name": f"{n}.mp4", "prompt": f"prompt {n}", "blur": blur + n / 100, "speed": 7.0}
        for n in range(prompts)
    ]
    metrics = [
        MetricResult("blur", Estimate(blur, (-99, 99), prompts), {}, better="lower"),
        MetricResult("speed", Estimate(7.0, None, prompts), {}),
    ]
    return EvaluationResults(subject, "", settings, metrics, rows, {})


def make_section(prompts=2, **labels):
    runs = [
        ScoredRun(label, seed, make_results(f"{label} {seed}", blur, prompts))
        for label, values in labels.items()
        for seed, blur in enumerate(values)
    ]
    return compare_runs(runs, [], {"blur": (0, 100)})


def test_each_label_has_one_row_with_an_interval_across_its_runs():
    section = make_section(base=[10, 11, 12], ours=[5, 6.1, 6.9], other=[0.1, 1.1])
    assert section.run_counts == [3, 3, 2]
    base, _, other = (column.estimates["blur"] for column in section.columns)
    assert (base.value, *base.interval) == pytest.approx((11, 8.5159, 13.4841), abs=1e-4)
    assert other.interval == pytest.approx((0, 0.6 + 12.7062 / 2), abs=1e-4)
    tests = {pair: (test.method, test.difference) for _, pair, test in section.tests}
    assert tests == {
        "ours minus base": (PAIRED, pytest.approx(-5)),
        "other minus base": (WELCH, pytest.approx(-10.4)),
    }
    assert FIXED_WEIGHTS_NOTE not in section.notes
    markdown = render_report("md", [section])
    assert "| base | 3 | 11 (8.516 to 13.48) | 7 |" in markdown
    assert "| ours | 3 | 6 \\* (" in markdown
    assert r"\raggedright ours & 3 & \reportvalue{6 *}" in render_report("tex", [section])


def test_a_seed_that_shifts_every_video_is_not_significant():
    """Over 12 prompts, the first runs alone differ with p < 0.001."""
    assert make_section(12, base=[10], ours=[11]).tests[0][2].p < 0.001
    ((_, _, test),) = make_section(12, base=[10, 12, 11], ours=[11, 10, 12.5]).tests
    assert test.p > 0.5


@pytest.mark.parametrize(
    ("labels", "reason"),
    [
        ({"base": [1, 2], "ours": [3]}, "because ours has only one run"),
        ({"base": [1], "ours": [3, 4]}, "because base has only one run"),
        ({"base": [0.1, 0.2], "ours": [0.3, 0.4]}, "blur, speed: ours is not tested against base"),
        ({"base": [1, 1], "ours": [3, 3, 3]}, "does not vary between seeds"),
        ({"base": [1, 2]}, "all runs have one label"),
    ],
)
def test_report_says_why_there_is_no_test(labels, reason):
    section = make_section(12, **labels)
    assert not section.tests
    assert reason in " ".join(section.untested)
    assert reason in render_report("md", [section])


def test_column_that_all_runs_share_does_not_ask_for_more_runs():
    runs = [ScoredRun("ours", seed, make_results("ours", seed)) for seed in range(2)]
    off = ScoredRun("off", None, make_results("off", 5), is_shared=True)
    (note,) = compare_runs([off, *runs], [], {}).untested
    assert note.endswith("the same videos for off. List another value first in --vary.")
    (note,) = compare_runs([*runs, off], [], {}).untested
    assert note.endswith("the same videos for off.")


def test_intervals_across_runs_know_the_range_of_each_default_metric():
    bounds = FolderScorer(FeatureExtractorConfig(), "cpu").bounds
    assert bounds["dynamic degree (Lucas-Kanade)"] == (0, 100)
    assert bounds["motion similarity"] == (-1, 1)


def test_metric_that_a_run_lacks_is_not_averaged():
    runs = [ScoredRun(name, n, make_results(name, n * n)) for name in "ab" for n in range(3)]
    lacking = replace(runs[4].results, metrics=runs[4].results.metrics[1:])
    runs[4] = replace(runs[4], results=lacking)
    section = compare_runs(runs, [], {})
    assert ["blur" in column.estimates for column in section.columns] == [True, False]
    assert "blur: b is not tested against a, because some runs have no value." in section.notes


@pytest.mark.parametrize(
    ("fingerprints", "loras", "has_note"),
    [("aa", "xx", False), ("ab", "xx", True), ("aa", "xy", True), ((None, None), "xx", True)],
)
def test_tests_of_different_weights_say_that_they_hold_for_these_only(
    fingerprints, loras, has_note
):
    results = [
        make_results(f"m{n}", n, 12, fingerprint=model, generation={"lora": "l", "lora_hash": lora})
        for n, (model, lora) in enumerate(zip(fingerprints, loras, strict=True))
    ]
    section = compare_with_baseline(results)
    for extension, marked in (("md", "| 1 \\* ("), ("tex", "{1 *}"), ("html", "<td>1 *<")):
        text = render_report(extension, [section])
        assert (FIXED_WEIGHTS_NOTE in text) == has_note
        assert marked in text
        assert "7 *" not in text.replace("\\", "")
