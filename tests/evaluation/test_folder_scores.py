"""`evaluate videos A B --out FOLDER` writes results, per-video scores and a report."""

import csv
import re
import shutil
from pathlib import Path

import pytest

from demo_t2v.core.errors import EvaluationError
from demo_t2v.evaluation.benchmark_config import FeatureExtractorConfig
from demo_t2v.evaluation.folder_scores import FolderScorer, LabeledFolder, score_folders
from demo_t2v.evaluation.results import read_results, save_results
from helpers.in_process import run
from helpers.recorded_videos import record, write_folder
from helpers.variations import extended

FLOW = "flow score (Lucas-Kanade)"
RECORDS = [record(f"prompt {number}") for number in range(9)]


@pytest.fixture(scope="module")
def videos(tmp_path_factory):
    root = tmp_path_factory.mktemp("videos")
    write_folder(root / "slow", *RECORDS)
    write_folder(root / "fast", *RECORDS, speed=2)
    return root


@pytest.fixture(autouse=True)
def _workspace(videos, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(videos, tmp_path, dirs_exist_ok=True))


def evaluate(*words, code=0):
    done = run(Path.cwd(), "evaluate", "videos", *words)
    assert done.returncode == code, done.stderr
    return done


def score(*folders):
    labeled = [LabeledFolder(name, Path(name)) for name in folders]
    return score_folders(labeled, Path("out"), FolderScorer(FeatureExtractorConfig(), "cpu"))


def read_table():
    with Path("out/scores.csv").open(encoding="utf-8-sig", newline="") as stream:
        return [*csv.DictReader(stream)]


def test_score_table_inside_a_folder_is_no_caption_table():
    shutil.copytree("fast", "plain", ignore=shutil.ignore_patterns("*.jsonl"))
    evaluate("plain", "slow", "--out", "plain/out")
    before = Path("plain/out/scores.csv").read_bytes()
    done = evaluate("plain", "slow", "--out", "plain/out")
    assert Path("plain/out/scores.csv").read_bytes() == before
    assert not any(word in done.stderr for word in ("Paired videos", "Ignoring", "Moved"))


def test_each_folder_gets_the_scores_of_a_separate_command():
    done = evaluate("slow", "fast", "--out", "out")
    names = {"slow.json", "fast.json", "scores.csv", "report.html", "report.md", "report.tex"}
    assert {file.name for file in Path("out").glob("[!.]*")} == names
    assert (done.stdout + done.stderr).count("Not computed") == 1
    assert not any("ot computed" in file.read_text("utf-8") for file in Path().glob("out/report.*"))
    (row,) = (line for line in done.stdout.splitlines() if " fast " in line)
    assert row.count(" *") >= 2  # flow and flicker
    expected = []
    for name in ("slow", "fast"):
        evaluate(name, "--out", f"{name}.json")
        alone, together = (read_results(Path(folder, f"{name}.json")) for folder in (".", "out"))
        assert (alone.metrics, alone.videos) == (together.metrics, together.videos)
        expected += [(name, row["name"], row["prompt"], row[FLOW]) for row in alone.videos]
    assert [(r["column"], r["name"], r["prompt"], float(r[FLOW])) for r in read_table()] == expected


def test_each_folder_is_tested_only_against_the_first():
    write_folder(Path("faster"), *RECORDS, speed=3)
    (section,) = score("slow", "fast", "faster").sections
    tests = {pair: test.difference for metric, pair, test in section.tests if metric == FLOW}
    assert tests == pytest.approx({"fast minus slow": 1, "faster minus slow": 2}, abs=0.5)


@pytest.mark.parametrize(
    ("records", "options"),
    [extended(RECORDS, {"size": 48}), ([record("other"), record("prompts")], {})],
)
def test_incomparable_folders_get_scores_but_no_test(records, options):
    write_folder(Path("other"), *records, **options)
    (section,) = score("slow", "other", "fast").sections
    assert [FLOW in column.estimates for column in section.columns] == [True] * 3
    assert {pair for _, pair, _ in section.tests} == {"fast minus slow"}
    assert section.untested[0].startswith("other is not tested against slow.")


def test_too_few_prompts_get_a_note_instead_of_tests():
    for speed, name in enumerate("ab"):
        write_folder(Path(name), *RECORDS[:7], speed=speed)
    (section,) = score("a", "b").sections
    assert not section.tests
    (note,) = (note for note in section.notes if "aired" in note)
    assert re.findall(r"\d+", note) == ["8", "7"]


def test_a_rerun_scores_only_the_changed_folder_and_keeps_its_old_results():
    """A value that scoring cannot produce survives only in results that are reused."""
    score("slow", "fast")
    for file in (Path("out/slow.json"), Path("out/fast.json")):
        results = read_results(file)
        results.videos[0][FLOW] = -1
        save_results(results, file)
    old = Path("out/fast.json").read_bytes()

    def list_reused():
        (section,) = score("slow", "fast").sections
        return [column.subject for column in section.columns if column.videos[0][FLOW] == -1]

    assert list_reused() == ["slow", "fast"]
    assert not Path("out/.changed").exists()
    write_folder(Path("fast"), *RECORDS, speed=3)
    assert list_reused() == ["slow"]
    assert [file.read_bytes() for file in Path().glob("out/.changed/*/*")] == [old]


def test_prompts_stay_text():
    prompts = ["=1+1", "@a", '<script>alert(1)</script>, "é"\nb']
    write_folder(Path("odd"), *map(record, prompts))
    score("odd")
    assert [row["prompt"] for row in read_table()] == ["'=1+1", "'@a", prompts[2]]
    assert "<script>alert" not in Path("out/report.html").read_text("utf-8")


def test_folders_with_one_name_keep_their_columns_and_hide_the_home_folder(tmp_path):
    folders = [tmp_path / "alice" / name / "videos" for name in "ab"]
    for speed, folder in enumerate(folders):
        write_folder(folder, *RECORDS, speed=speed)
    evaluate(*folders, "--out", "out")
    assert len({row["column"] for row in read_table()}) == len([*Path().glob("out/*.json")]) == 2
    for file in (*Path().glob("out/report.*"), Path("out/scores.csv")):
        assert "alice" not in file.read_text("utf-8")


def test_a_report_names_the_checkpoint_of_each_column():
    early, late = (f"/home/alice/runs/a/checkpoints/0000000{step}" for step in (1, 2))
    write_folder(Path("early"), record(model=early, model_hash="2"))
    write_folder(Path("late"), record(settings={"lora": late, "lora_hash": "ab"}))
    score("early", "late")
    report = Path("out/report.md").read_text("utf-8")
    assert "For early: “a/checkpoints/00000001”" in report
    assert "For late: LoRA “a/checkpoints/00000002”" in report
    assert report.count("00000002") == 1


def test_other_results_in_the_output_file_are_kept(caplog):
    for _ in range(2):
        evaluate("slow", "--out", "results.json")
    assert not Path(".changed").exists()
    old = Path("results.json").read_bytes()
    evaluate("fast", "--out", "results.json")
    assert Path(".changed/1/results.json").read_bytes() == old
    assert str(Path(".changed/1/results.json")) in caplog.text
    assert read_results(Path("results.json")).subject == "fast"


@pytest.mark.parametrize(
    "out", ["prompts.json", "slow", "slow/manifest.jsonl", "slow/../slow/0.mp4"]
)
def test_an_input_is_refused_as_output(out):
    Path("prompts.json").write_text('["prompt 0"]', "utf-8")
    before = {file: file.read_bytes() for file in Path().rglob("*.*")}
    done = evaluate("slow", "--prompts", "prompts.json", "--out", out, code=2)
    assert "is an input" in done.stderr
    assert {file: file.read_bytes() for file in Path().rglob("*.*")} == before


def test_a_repeated_folder_is_refused():
    assert "more than once" in evaluate("slow", "./slow", code=2).stderr


def test_a_single_frame_is_refused_before_generation():
    with pytest.raises(EvaluationError, match="at least 2 frames"):
        FolderScorer(FeatureExtractorConfig(), "cpu").check(1)
