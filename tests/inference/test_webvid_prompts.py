"""WebVid's tables as prompt files."""

import pytest

from demo_t2v.core.errors import UserError
from demo_t2v.evaluation.benchmark_config import Benchmark
from demo_t2v.evaluation.benchmark_data import load_prompts
from demo_t2v.evaluation.video_prompts import attach_prompts
from demo_t2v.evaluation.videos import list_videos
from demo_t2v.inference.prompt_files import read_prompts
from helpers import in_process
from helpers.numbered_videos import write_numbered

HEADER, ROW = ["videoid", "duration", "name"], [7, 3, "at night, a tree"]
TABLES = {
    "csv": 'videoid,duration,name\n7,3,"at night, a tree"\n',
    "tsv": "Name\tVideoID\nat night, a tree\t7\n",
    "txt": "videoid,name\n7,at night, a tree\n",
    "md": "| videoid | name |\n|---|---|\n| 7 | at night, a tree |\n",
    "json": '{"videoid": [7], "name": ["at night, a tree"]}',
    "jsonl": '{"videoid": 7, "name": "at night, a tree"}\n',
    "yaml": "- videoid: 7\n  name: at night, a tree\n",
}


@pytest.mark.parametrize("kind", [*TABLES, "xlsx", "parquet"])
def test_name_column_holds_the_prompts(kind, tmp_path):
    file = tmp_path / f"table.{kind}"
    if kind == "xlsx":
        workbook = pytest.importorskip("openpyxl").Workbook()
        workbook.active.append(HEADER)
        workbook.active.append(ROW)
        workbook.save(file)
    elif kind == "parquet":
        pytest.importorskip("pandas").DataFrame([ROW], columns=HEADER).to_parquet(file)
    else:
        file.write_text(TABLES[kind], encoding="utf-8")
    assert read_prompts(file) == [("7", "at night, a tree")]
    benchmark = Benchmark(name="mine", version=1, prompts=file, num_frames=2, fps=8)
    assert load_prompts(benchmark).selects_videos


@pytest.mark.parametrize(
    ("name", "text", "rows"),
    [
        ("a.csv", "name,prompt\nfirst,a dog\n", [("first", "a dog")]),
        ("a.csv", "videoid,name,caption\n7,first,a dog\n", [("7", "a dog")]),
        ("a.json", '{"videoid": "7", "name": "set", "shots": [{"prompt": "a"}]}', [("1", "a")]),
        ("a.csv", "videoid,name\n7,set\nid,prompt\n2,a dog\n", [("2", "a dog")]),
        ("a.txt", "name\na dog\n", [("1", "name"), ("2", "a dog")]),
        ("a.csv", "a dog\nname\n", [("1", "a dog"), ("2", "name")]),
    ],
)
def test_other_files_are_not_read_as_webvid(name, text, rows, tmp_path):
    (tmp_path / name).write_text(text, encoding="utf-8")
    assert read_prompts(tmp_path / name) == rows


@pytest.mark.parametrize("header", ["id,name", "videoid,title"])
def test_other_tables_are_told_to_rename_a_column(header, tmp_path):
    (tmp_path / "a.csv").write_text(f"{header}\n7,a dog\n", encoding="utf-8")
    with pytest.raises(UserError, match="Rename one of them to `prompt`"):
        read_prompts(tmp_path / "a.csv")


def test_name_does_not_replace_one_missing_prompt(tmp_path):
    text = '{"videoid": 1, "name": "a", "prompt": "a dog"}\n{"videoid": 2, "name": "b"}\n'
    (tmp_path / "a.jsonl").write_text(text, encoding="utf-8")
    with pytest.raises(UserError, match="row 2"):
        read_prompts(tmp_path / "a.jsonl")


def test_evaluation_pairs_real_and_generated_videos_with_the_table(tmp_path, flat_folder):
    file = tmp_path / "table.csv"
    file.write_text("videoid,page_dir,name\n11,a,a dog\n11,b,a cat\n", encoding="utf-8")
    for page in "ab":
        (tmp_path / "real" / page).mkdir(parents=True)
        write_numbered(tmp_path / f"real/{page}/11.mp4", 2, 8)
    in_process.run(tmp_path, "generate", "--prompts", file, "--model", flat_folder, "--steps", 1)
    for folder in ("real", "outputs"):
        videos = attach_prompts(list_videos(tmp_path / folder), file)
        assert sorted(video.prompt for video in videos) == ["a cat", "a dog"]


def test_worksheet_prefers_a_later_header_with_a_prompt_column(tmp_path):
    workbook = pytest.importorskip("openpyxl").Workbook()
    for row in (["videoid", "name"], [7, "set"], ["id", "prompt"], [2, "a dog"]):
        workbook.active.append(row)
    workbook.save(tmp_path / "a.xlsx")
    assert read_prompts(tmp_path / "a.xlsx") == [("2", "a dog")]


def test_generated_videos_of_edited_captions_are_skipped(tmp_path, flat_folder):
    file = tmp_path / "table.csv"
    table = "videoid,name\n1001,a dog\n1002,{}\n"
    file.write_text(table.format("a cat runs and " * 6 + "jumps"), encoding="utf-8")
    in_process.run(tmp_path, "generate", "--prompts", file, "--model", flat_folder, "--steps", 1)
    file.write_text(table.format("a cat"), encoding="utf-8")
    videos = attach_prompts(list_videos(tmp_path / "outputs"), file)
    assert [video.prompt for video in videos] == ["a dog"]


@pytest.mark.parametrize(("column", "warns"), [("text_prompt", True), ("duration", False)])
def test_unknown_column_is_told_how_to_replace_name(column, warns, tmp_path, caplog):
    (tmp_path / "a.csv").write_text(f"videoid,name,{column}\n7,first,a dog\n", encoding="utf-8")
    assert read_prompts(tmp_path / "a.csv") == [("7", "first")]
    assert ("instead of `name`, rename it to `prompt`." in caplog.text) == warns
