"""`evaluate report` updates its own files, and keeps the text that a user wrote."""

import pytest

from demo_t2v.evaluation.results import EvaluationResults, MetricResult, save_results
from demo_t2v.evaluation.statistics import Estimate
from helpers.in_process import run
from helpers.program import assert_one_line

NAMES = ["report.html", "report.md", "report.tex"]


def report(folder, subject):
    video = {"name": "0.mp4", "prompt": "a dog", "sha256": "", "blur": 1.0}
    metric = MetricResult("blur", Estimate(1.0, None, 1), {})
    results = EvaluationResults(subject, "", {}, [metric], [video], {})
    save_results(results, folder / "a.json")
    return run(folder, "evaluate", "report", "a.json", "--out", "out")


def list_backups(folder):
    return [file.read_bytes() for file in sorted(folder.glob("out/.changed/*/*"))]


@pytest.mark.parametrize("line_ending", [b"\n", b"\r\n"])
def test_an_untouched_report_is_updated_silently(tmp_path, line_ending):
    for subject in ("first", "second", "first"):
        done = report(tmp_path, subject)
        assert done.returncode == 0
        assert "report." not in done.stderr
        for file in (tmp_path / "out" / name for name in NAMES):
            assert subject in file.read_text("utf-8")
            file.write_bytes(file.read_bytes().replace(b"\r\n", b"\n").replace(b"\n", line_ending))
    assert not (tmp_path / "out/.changed").exists()


@pytest.mark.parametrize("name", NAMES)
def test_own_and_edited_text_is_kept(tmp_path, name, caplog):
    file = tmp_path / "out" / name
    file.parent.mkdir()
    texts = []
    for _ in range(2):
        texts.append((file.read_bytes() if texts else b"") + b"caf\xe9")
        file.write_bytes(texts[-1])
        caplog.clear()
        report(tmp_path, "mine")
        (warning,) = (line for line in caplog.messages if "report." in line)
        assert warning.count(name) == 2
        assert ".changed" in warning
        assert "mine" in file.read_text("utf-8")
    assert list_backups(tmp_path) == texts


@pytest.mark.parametrize("content", [None, b"", b"\xff\x00{", "a folder"])
def test_a_missing_or_corrupt_record_costs_only_a_backup(tmp_path, content):
    report(tmp_path, "first")
    first = [(tmp_path / "out" / name).read_bytes() for name in NAMES]
    record = tmp_path / "out/.report.sha256"
    record.unlink()
    if isinstance(content, bytes):
        record.write_bytes(content)
    elif content:
        record.mkdir()
    for subject in ("second", "second" if record.is_dir() else "third"):
        assert report(tmp_path, subject).returncode == 0
    assert list_backups(tmp_path) == first


def test_text_that_cannot_be_backed_up_stays(tmp_path):
    (tmp_path / "out").mkdir()
    (tmp_path / "out/.changed").touch()
    file = tmp_path / "out/report.html"
    file.write_bytes(b"mine")
    done = report(tmp_path, "first")
    done.stderr = done.stderr.splitlines()[-1] + "\n"  # after the note on missing sample videos
    assert_one_line(done, 1, "report.html", "backed up")
    assert ".changed" in done.stderr
    assert file.read_bytes() == b"mine"
    file.rename(file.with_name("paper.html"))  # as the error advises
    assert report(tmp_path, "first").returncode == 0
