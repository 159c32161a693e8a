"""Tests for reports on results whose frames were read by different releases."""

from dataclasses import replace

import pytest

from demo_t2v.data.video import ClipSamplingConfig
from demo_t2v.evaluation.extractors import DEFAULT_FLOW, FLOW_VERSION_KEY
from demo_t2v.evaluation.measurement import compute_metrics
from demo_t2v.evaluation.metrics.motion import FLICKER
from demo_t2v.evaluation.report.comparable import were_read_differently
from demo_t2v.evaluation.report.sections import make_sections
from demo_t2v.evaluation.results import (
    EvaluationResults,
    MetricResult,
    get_package_versions,
    save_results,
)
from demo_t2v.evaluation.statistics import Estimate
from demo_t2v.evaluation.videos import list_videos
from helpers.remuxed_videos import write_joined, write_packed


def write_results(file, release, extension, frames, resolution, flow=None):
    row = {"frames": frames, "fps": frames, "height": 32, "width": 32, "flicker": 1 / frames}
    rows = [row | {"name": f"{n}{extension}", "sha256": f"{file.stem}{n}"} for n in range(8)]
    metrics = [MetricResult("flicker", Estimate(1 / frames, None, 8), {})]
    if flow is not None:
        metrics.append(MetricResult(f"flow score ({DEFAULT_FLOW})", Estimate(1, None, 8), flow))
    versions = {"demo-t2v": release} if release else get_package_versions()
    settings = {"resolution": resolution}
    save_results(EvaluationResults(file.stem, "", settings, metrics, rows, versions), file)
    return file


@pytest.mark.parametrize(
    ("releases", "extension", "lengths", "resolution", "is_tested"),
    [
        (("0.7.0", None), ".gif", (8, 12), None, False),
        (("0.7.0", "0.8.0"), ".WEBP", (8, 12), None, False),
        (("0.8.0", None), ".mkv", (189, 24), None, False),
        (("0.8.0", None), ".avi", (16, 16), 32, False),
        (("0.7.0", None), ".gif", (8, 8), None, True),
        (("0.7.0", "0.8.0"), ".mp4", (16, 16), None, True),
        (("0.8.0", None), ".mp4", (16, 16), None, False),
        (("0.8.0", "0.8.1"), ".avi", (16, 16), 32, True),
        ((None, None), ".avi", (16, 16), 32, True),
    ],
)
def test_only_results_that_were_read_alike_are_tested(
    tmp_path, releases, extension, lengths, resolution, is_tested
):
    files = [
        write_results(tmp_path / f"{name}.json", release, extension, frames, resolution)
        for name, release, frames in zip("ab", releases, lengths, strict=True)
    ]
    (section,) = make_sections(files)
    assert [column.subject for column in section.columns] == ["a", "b"]
    assert bool(section.tests) == is_tested
    assert any("a and b are not tested" in note for note in section.notes) != is_tested


@pytest.mark.parametrize("installed", ["0.7.0", "0.8.0", "0.9.0", "0.10.0"])
def test_stale_version_of_an_editable_install_is_not_trusted(tmp_path, installed):
    old = write_results(tmp_path / "a.json", installed, ".gif", 8, None, {})
    new = write_results(tmp_path / "b.json", installed, ".gif", 12, None, {FLOW_VERSION_KEY: 2})
    (section,) = make_sections([old, new])
    assert not section.tests
    assert any("a and b are not tested" in note for note in section.notes)


@pytest.mark.parametrize(
    ("write", "resolution", "differs"),
    [(write_joined, 16, True), (write_packed, 16, False)],
)
def test_results_of_0_9_differ_only_for_joined_videos(tmp_path, write, resolution, differs):
    new = compute_metrics(
        [FLICKER],
        list_videos(write(tmp_path / "a.mp4")),
        subject="a",
        sampling=resolution and ClipSamplingConfig(4, 5, resolution),
        settings={"resolution": resolution},
    )
    old = replace(new, versions={"frame reader": "0.9"})
    assert were_read_differently(old, new) == were_read_differently(new, old) == differs
    assert not were_read_differently(new, replace(new, versions=get_package_versions()))
