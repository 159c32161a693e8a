"""Compare the wording and layout of each report format with a stored snapshot.

To regenerate the snapshots, run `python tests/evaluation/test_report_snapshots.py`.
"""

import re
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from demo_t2v.evaluation.report.files import write_report
from demo_t2v.evaluation.report.sections import make_sections
from demo_t2v.evaluation.results import EvaluationResults, MetricResult, save_results
from demo_t2v.evaluation.statistics import Estimate

SNAPSHOTS = Path(__file__).parents[1] / "data" / "snapshots"
ASSETS = re.compile(r"<style>.*?</style>\n|(?<='sha256-)[^']+", re.DOTALL)
"""The HTML page's style sheet and the hash of its script, which the browser tests cover."""


def make_results(subject, blur, kid, python, **generation):
    """Build results that do not depend on the machine and have no video files to embed."""
    rows = [
        {"name": f"{n}.mp4", "prompt": f"prompt {n}", "frames": 16, "seed": n, "blur": value}
        for n, value in enumerate(blur)
    ]
    mean = sum(blur) / len(blur)
    metrics = [
        MetricResult("blur", Estimate(mean, (mean - 1, mean + 1), len(blur)), {}, better="lower"),
        MetricResult("KID", Estimate(kid, None, len(blur)), {}),
    ]
    settings = {"protocol": "webvid-10m", "generation": generation}
    return EvaluationResults(subject, "", settings, metrics, rows, {"python": python})


def render_reports():
    """Return the text of each report file by name."""
    columns = {
        "a.json": make_results(
            "base", [1, 2, 4, 3, 5, 2, 6, 1], -1.234e-6, "3.11",
            num_inference_steps=50, negative_prompt="",
        ),
        "b.json": make_results(
            "tuned_v2", [2, 4, 7, 4, 9, 4, 9, 6], -2e-7, "3.12",
            num_inference_steps=4, negative_prompt="a|b 50% <i> \\input{x}\nnext",
        ),
    }  # fmt: skip
    with TemporaryDirectory() as name:
        for file, results in columns.items():
            save_results(results, Path(name, file))
        files = write_report(make_sections([Path(name, file) for file in columns]), Path(name))
        return {file.name: ASSETS.sub("", file.read_text("utf-8")) for file in files}


@pytest.mark.parametrize("name", ["report.html", "report.md", "report.tex"])
def test_report_equals_its_snapshot(name):
    assert render_reports()[name] == (SNAPSHOTS / name).read_text("utf-8"), __doc__


if __name__ == "__main__":
    for name, text in render_reports().items():
        (SNAPSHOTS / name).write_text(text, encoding="utf-8", newline="\n")
