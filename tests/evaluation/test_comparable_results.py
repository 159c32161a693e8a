"""Tests for reports on results with different real clips or prompt files."""

from dataclasses import replace

import pytest

from demo_t2v.core.errors import EvaluationError
from demo_t2v.evaluation.report.sections import make_sections
from demo_t2v.evaluation.results import EvaluationResults, MetricResult, save_results
from demo_t2v.evaluation.statistics import Estimate

CLIP = {"frames": 4, "fps": 8, "resolution": 32}


def write_results(folder, subject, settings, metric="FID"):
    rows = [{"name": "0.mp4", "sha256": subject}]
    metrics = [MetricResult(metric, Estimate(1, None, 1), {})]
    real = "hash" if metric == "FID" else ""
    results = EvaluationResults(subject, "", settings, metrics, rows, {}, real_sha256=real)
    file = folder / f"{subject}-{metric}.json"
    save_results(results, file)
    return file


@pytest.mark.parametrize(
    ("settings", "metric", "is_refused"),
    [
        (dict.fromkeys(CLIP), "FID", True),
        (CLIP | {"frames": 8}, "FID", True),
        (CLIP | {"fps": 8.0}, "FID", False),
        (dict.fromkeys(CLIP), "flicker", False),
    ],
)
def test_differently_sampled_real_videos_are_refused(tmp_path, settings, metric, is_refused):
    files = [
        write_results(tmp_path, "a", CLIP, "dynamic degree"),  # shares a column with the next file
        write_results(tmp_path, "a", settings, metric),
        write_results(tmp_path, "b", CLIP, metric),
    ]
    if is_refused:
        with pytest.raises(EvaluationError, match="sampling of the real videos"):
            make_sections(files)
    else:
        assert len(make_sections(files)[0].columns) == 2


@pytest.mark.parametrize("key", ["prompts_sha256", "motion"])
def test_different_prompt_files_are_refused(tmp_path, key):
    files = []
    for name in "ab":
        rows = [{"name": "0.mp4", "prompt": "a dog", "sha256": name, "motion": "runs"}]
        results = EvaluationResults(name, "", {}, [], rows, {})
        changes = (
            {"videos": [rows[0] | {key: name}]} if key == "motion" else {"settings": {key: name}}
        )
        files.append(tmp_path / f"{name}.json")
        save_results(replace(results, **changes), files[-1])
    with pytest.raises(EvaluationError, match=r"Mismatch in the (prompt files|motion prompts)"):
        make_sections(files)
