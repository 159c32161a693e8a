"""Tests that intervals and extrapolations fit a benchmark's design."""

import importlib
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from demo_t2v.evaluation.benchmark_config import (
    Benchmark,
    list_builtin_benchmarks,
    load_benchmark_config,
)
from demo_t2v.evaluation.benchmark_data import BenchmarkPrompts, build_design
from demo_t2v.evaluation.distances import (
    compute_video_frechet_distance,
    inception_score,
    kernel_distance,
)
from demo_t2v.evaluation.measured_video import (
    BenchmarkDesign,
    FeatureFile,
    MeasuredVideo,
    MetricOutput,
)
from demo_t2v.evaluation.statistics import FIXED_CLASSES_NOTE, summarize_mean, summarize_percentage
from demo_t2v.evaluation.videos import VideoSource
from demo_t2v.inference.jobs import PromptRow
from helpers.program import ROOT

EXTRAPOLATED = "extrapolated to infinite N"
SAMPLED, FIXED = BenchmarkDesign(), BenchmarkDesign(fixed_classes=True)


def make_rows(values, prompts=None, design=SAMPLED):
    """Build measured videos from features (N, 1, D) or scalars (N,)."""
    store = FeatureFile().store if np.ndim(values) > 1 else float
    prompts = [""] * len(values) if prompts is None else map(str, prompts)
    return [
        MeasuredVideo(prompt=prompt, findings={"M": MetricOutput(store(value))}, design=design)
        for value, prompt in zip(values, prompts, strict=True)
    ]


def sample_features(prompts, seed):
    content = np.random.default_rng(0).normal(size=(max(prompts) + 1, 1, 8))
    return content[prompts] + np.random.default_rng(seed).normal(0, 0.3, (len(prompts), 1, 8))


@pytest.mark.parametrize(
    ("name", "sizes"),
    [
        ("ucf-101", {"prompts": 20, "repeats": 20, "real": 1040}),
        ("msr-vtt", {"prompts": 300, "real": 300, "duplicates": 5}),
        ("webvid-10m", {"prompts": 300, "real": 290, "duplicates": 5}),
    ],
)
def test_simulated_benchmarks_recover_the_true_distance(name, sizes, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    script = importlib.import_module("intervals")
    estimates = script.simulate(replace(script.LAYOUTS[name], **sizes), 12, 0, trials=50)
    summary = script.summarize(estimates, 0)
    assert abs(summary["extrapolation error"]) < 0.2 * summary["bias"]
    assert summary["coverage"] >= 0.9
    assert summary["half-width / SD"] < 4


@pytest.mark.parametrize("repeats", [1, 5, 15, 20])
def test_fixed_classes_are_extrapolated_only_if_they_split_evenly(repeats):
    classes = np.arange(25).repeat(repeats)
    real = make_rows(sample_features(np.arange(25).repeat(10), 1))
    sets = [make_rows(sample_features(classes, 2), classes, each) for each in (FIXED, SAMPLED)]
    fixed, sampled = (compute_video_frechet_distance("M", videos, real) for videos in sets)
    assert fixed.value == sampled.value
    assert FIXED_CLASSES_NOTE in fixed.notes
    assert (EXTRAPOLATED in fixed.extra) == (repeats == 20)
    assert ("no extrapolation" in fixed.notes[-1]) == (repeats != 20)
    assert ("fixed_classes=true" in str(sampled.notes)) == (repeats > 1)
    assert "biased downward" in kernel_distance("M", sets[0], real).notes[0]


@pytest.mark.parametrize("repeats", [1, 2])
def test_duplicate_captions_keep_the_pairs_without_ids(repeats):
    prompts = np.arange(500)
    real = make_rows(sample_features(prompts, 1))
    features = sample_features(prompts.repeat(repeats), 2)
    prompts[10:15] = prompts[:5]
    videos = make_rows(features, prompts.repeat(repeats))
    estimate = compute_video_frechet_distance("M", videos, real)
    assert abs(estimate.extra[EXTRAPOLATED]) < estimate.value


def test_distinct_prompts_keep_the_results_of_0_11():
    prompts = np.arange(60)
    videos = make_rows(sample_features(prompts, 1), prompts)
    estimate = compute_video_frechet_distance("M", videos, make_rows(sample_features(prompts, 2)))
    found = (estimate.interval[1], estimate.extra[EXTRAPOLATED])
    assert found == pytest.approx((0.24100939, 0.056044525))


def test_repeats_are_not_mistaken_for_duplicate_captions():
    generated, real = (np.random.default_rng(n).normal(size=(120, 1, 8)) for n in (1, 2))
    videos = make_rows(generated, np.arange(40).repeat(3))
    estimate = compute_video_frechet_distance("M", videos, make_rows(real[:60]))
    assert estimate.interval == pytest.approx((0.15420633, 1.37969055))  # as in 0.11


def test_real_videos_are_matched_to_prompts_by_id():
    rows = [PromptRow(row) for row in (("clips/b.mp4", "bee"), ("a", "ant"), ("c", "cat"))]
    real = [VideoSource(f"{name}.mp4", Path(name), id=name) for name in "abcd"]
    protocol = Benchmark(name="a", version=1, max_prompts=2)
    design = build_design(protocol, BenchmarkPrompts(rows, [row[0] for row in rows]), real)
    assert design == BenchmarkDesign(captions={"a.mp4": "ant", "b.mp4": "bee"})
    assert build_design(protocol, BenchmarkPrompts(rows), real) == SAMPLED  # no ID column
    several = build_design(protocol, BenchmarkPrompts(rows, ["a"], selects_videos=True), real)
    videos = make_rows(sample_features(np.arange(20), 1), design=several)
    estimate = compute_video_frechet_distance("M", videos, videos)
    assert EXTRAPOLATED not in estimate.extra
    assert "several captions" in estimate.notes[0]


def test_duplicate_caption_widens_the_inception_score_interval():
    logits = sample_features(np.arange(100), 1)
    distinct = inception_score("M", make_rows(logits, range(100)))
    repeated = inception_score("M", make_rows(logits, [*range(99), 0]))
    assert repeated.value == distinct.value
    assert np.ptp(repeated.interval) == pytest.approx(np.ptp(distinct.interval) * 1.02**0.5)


@pytest.mark.parametrize(
    ("summarize", "convert"),
    [
        (inception_score, lambda features: features),
        (summarize_mean, lambda features: features[:, 0, 0]),
        (summarize_percentage, lambda features: 100 * (features[:, 0, 0] > 0)),
    ],
)
def test_intervals_for_fixed_classes_match_the_spread_between_seeds(summarize, convert):
    classes = np.arange(10).repeat(20)
    estimates = [
        summarize("M", make_rows(convert(sample_features(classes, seed)), classes, FIXED))
        for seed in range(1, 61)
    ]
    half_width = np.mean([np.ptp(estimate.interval) for estimate in estimates]) / 2
    assert 1.6 < half_width / np.std([estimate.value for estimate in estimates]) < 2.8
    assert FIXED_CLASSES_NOTE in estimates[0].notes


def test_mean_of_one_video_per_class_keeps_its_interval():
    fixed, sampled = (make_rows([1, 2, 4], "abc", design) for design in (FIXED, SAMPLED))
    assert summarize_mean("M", fixed) == summarize_mean("M", sampled)


def test_only_ucf_101_has_fixed_classes():
    for name, file in list_builtin_benchmarks().items():
        assert load_benchmark_config(file).fixed_classes == (name == "ucf-101")
