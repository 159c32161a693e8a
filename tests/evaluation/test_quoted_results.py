"""Tests for the rows and notes with which reports quote the paper."""

import pytest

from demo_t2v.evaluation.report.rendering import build_section_tables
from demo_t2v.evaluation.report.sections import make_sections
from demo_t2v.evaluation.results import EvaluationResults, MetricResult, save_results
from demo_t2v.evaluation.statistics import Estimate
from helpers import in_process

HUB = "openai/clip-vit-base-patch32"


def metric(name, **depends_on):
    return MetricResult(name, Estimate(1.0, None, 2), depends_on)


def clip_metrics(clip, clip_fid, hashes="aa"):
    return [
        metric(f"CLIPSIM ({clip})", clip=clip, sha256=hashes[0]),
        metric(f"FID ({clip_fid})", **{"clip-fid": clip_fid, "sha256": hashes[1]}),
    ]


def quote(tmp_path, benchmark, metrics, count=2):
    """Return each row's measured value and DEMO's quoted value, and the notes."""
    videos = [{"name": f"{number}.mp4"} for number in range(count)]
    save_results(EvaluationResults("mine", "", {}, metrics, videos, {}), tmp_path / "a.json")
    (section,) = make_sections([tmp_path / "a.json"], benchmark)
    rows = build_section_tables(section)[0].rows
    return {row[0]: (row[2], row[-1]) for row in rows}, "\n".join(section.notes)


@pytest.mark.parametrize("names", [(HUB, HUB), ("copy", HUB), (HUB, "copy")])
def test_the_papers_clip_shares_the_rows_under_any_name(tmp_path, names):
    rows, notes = quote(tmp_path, "msr-vtt-2048", [*clip_metrics(*names), metric("FID")])
    assert "Hub ID" not in notes
    assert rows == {
        f"CLIPSIM ({HUB})": ("1", "0.2965"),
        f"FID ({HUB})": ("1", "11.77"),
        "FID": ("1", "-"),
        "FVD (I3D)": ("-", "422"),
    }


def test_other_networks_get_their_own_rows(tmp_path):
    metrics = [*clip_metrics("google/siglip", "large", "ab"), metric("FVD (videomae)")]
    rows, notes = quote(tmp_path, "msr-vtt-2048", metrics)
    assert f"FID ({HUB}), CLIPSIM ({HUB}): A measured value" in notes
    assert all("-" in row for row in rows.values())
    assert rows[f"CLIPSIM ({HUB})"] == ("-", "0.2965")


@pytest.mark.parametrize(
    ("benchmark", "shared", "separate"),
    [
        ("msr-vtt", ["422"], ["11.77", "0.2965"]),
        ("ucf-101", ["547.3"], ["36.35"]),
        ("webvid-10m", ["351"], ["9.86", "0.3083"]),
        ("evalcrafter", [], ["19.28", "15.65", "17.57", "78.22", "58", "4.89"]),
        ("vbench", ["0.689"], ["0.906", "0.9463", "0.9609"]),
    ],
)
def test_each_table_shares_only_the_same_metrics(tmp_path, benchmark, shared, separate):
    names = ["FID", "Inception Score", "FVD (I3D)", "flow score (RAFT)", "temporal flickering"]
    rows, _ = quote(tmp_path, benchmark, [*map(metric, [*names, "VBench dynamic degree"])])
    assert [paper for ours, paper in rows.values() if "-" not in (ours, paper)] == shared
    assert [paper for ours, paper in rows.values() if ours == "-"] == separate


@pytest.mark.parametrize(
    ("benchmark", "values"),
    [
        ("ucf-101", "| 37.55 | 37.21 | 36.35 |"),
        ("webvid-10m", "| 508 | 461 | 351 |"),
        ("evalcrafter", "| 2.51 | 2.72 | 4.89 |"),
        ("vbench", "| 0.625 | 0.6375 | 0.689 |"),
    ],
)
def test_baselines_are_quoted_before_demo(tmp_path, benchmark, values):
    results = EvaluationResults("mine", "", {}, [metric("FID")], [{"name": "0.mp4"}], {})
    save_results(results, tmp_path / "a.json")
    words = ("evaluate", "report", "a.json", "--quote", benchmark, "--out", "report")
    done = in_process.run(tmp_path, *words)
    assert done.returncode == 0, done.stderr
    assert values in (tmp_path / "report/report.md").read_text("utf-8")


@pytest.mark.parametrize("count", [2048, 2990])
def test_other_video_counts_are_noted(tmp_path, count):
    _, notes = quote(tmp_path, "msr-vtt", [metric("FVD (I3D)")], count)
    expected = f"The paper generated 59,794 videos, but these results have {count:,}."
    assert f"CLIPSIM ({HUB}): {expected}" in notes
    assert ("FVD (I3D): The paper generated 2,048 videos" in notes) == (count == 2990)
