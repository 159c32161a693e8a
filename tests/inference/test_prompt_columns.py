"""Generation refuses the columns that it would have to ignore, and accepts metadata."""

import json
import re
from zipfile import ZipFile

import pytest

from demo_t2v.config import InferenceConfig
from demo_t2v.config.schema import build_key_map
from demo_t2v.core.errors import UserError
from demo_t2v.data.clips import VideoClips
from demo_t2v.inference.prompt_files import read_prompt_records, read_prompts
from helpers import in_process

KEYS = build_key_map(InferenceConfig)
SAMPLING = re.compile(
    "num_inference_steps|.*guidance.*|scheduler|speed|lora.*|preset|flow_shift|timestep_spacing"
    "|motion_(strength|crossfade|word)|window_.*|cache.*|transformer.*|fp8|dtype"
)


@pytest.fixture
def write(tmp_path):
    def write_table(text, name="prompts.csv"):
        (tmp_path / name).write_text(text, encoding="utf-8")
        return tmp_path / name

    return write_table


@pytest.mark.parametrize("column", [name for name in KEYS if SAMPLING.fullmatch(KEYS[name][0])])
def test_every_alias_of_a_sampling_option_is_refused_with_its_option(write, column):
    with pytest.raises(UserError, match=f"cannot set `{column}`") as error:
        read_prompts(write(f"{column},prompt\n2,a dog runs\n"))
    assert KEYS[re.search(r"compare --vary (\w+)=", str(error.value))[1]] == KEYS[column]


@pytest.mark.parametrize("column", ["Steps", "--steps", "CFG scale", "guidanceScale", "sampler"])
def test_other_spellings_of_sampling_options_are_refused(write, column):
    with pytest.raises(UserError, match=f"cannot set `{column}`"):
        read_prompts(write(f"prompt,{column}\na dog runs,\na cat runs,0\n"))


@pytest.mark.parametrize(
    ("column", "known"),
    [
        *(("seeds", "seed"), ("Sead", "seed"), ("sed", "seed"), ("ids", "id")),
        *(("motion_promt", "motion_prompt"), ("motoin", "motion"), ("otion", "motion")),
        *(("negativePrompt", "negative_prompt"), ("imgae", "image"), ("promt", "prompt")),
    ],
)
def test_misspelled_column_is_refused_only_if_the_known_one_is_absent(write, column, known):
    with pytest.raises(UserError, match=f"`{column}`. Rename it to `{known}`"):
        read_prompts(write(f"{column},description\n7,a dog runs\n"))
    assert read_prompts(write(f"{column},{known},description\n7,8,a dog runs\n"))


@pytest.mark.parametrize(
    "column",
    [
        *("fps", "width", "height", "num_frames", "frames", "duration", "model", "video"),
        *("prompt_zh", "prompt_it", "emotion", "idx", "uid", "video_idx", "seen", "feed", "notes"),
        *("video_uid", "image2", "format", "resolution", "max_frames", "device", "out"),
    ],
)
def test_metadata_is_accepted(write, column):
    assert read_prompts(write(f"prompt,{column}\na dog runs,7\n")) == [("1", "a dog runs")]


def write_ods(file, *rows):
    """Write a sheet after empty rows and columns. `TEXT^` is merged with the cell `^` below it."""

    def format_cell(text):
        if text == "^":
            return "<table:covered-table-cell/>"
        span = ' table:number-rows-spanned="2"' * text.endswith("^")
        content = f"<text:p>{text.rstrip('^')}</text:p>"
        return f'<table:table-cell office:value-type="string"{span}>{content}</table:table-cell>'

    urn = "urn:oasis:names:tc:opendocument:xmlns"
    names = " ".join(f'xmlns:{p}="{urn}:{p}:1.0"' for p in ("office", "table", "text", "manifest"))
    gap = '<table:table-cell table:number-columns-repeated="2"/>'
    body = f'<table:table-row table:number-rows-repeated="2">{gap}</table:table-row>'
    for row in rows:
        cells = "".join(map(format_cell, row.split(",")))
        body += f"<table:table-row>{gap}{cells}</table:table-row>"
    with ZipFile(file, "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("META-INF/manifest.xml", f"<manifest:manifest {names}/>")
        archive.writestr(
            "content.xml",
            f"<office:document-content {names}><office:body><office:spreadsheet>"
            f'<table:table table:name="Prompts">{body}</table:table>'
            "</office:spreadsheet></office:body></office:document-content>",
        )
    return file


def test_merged_ods_rows_are_refused_in_prompt_files_and_caption_tables(tmp_path):
    rows = ("file,prompt,motion", "a.mp4,a dog,it jumps^", "b.mp4,a cat,^")
    file = write_ods(tmp_path / "table.ods", *rows)
    with pytest.raises(UserError, match=r"line 4: .*`motion` is merged"):
        read_prompts(file)
    with pytest.raises(UserError, match=r"line 4: .*`motion` is merged"):
        VideoClips(file, tmp_path)


@pytest.mark.parametrize(
    "rows",
    [
        ("prompt,notes", "a dog,pets^", "a cat,^"),
        ("prompt,motion", "a dog,^^", "a cat,^"),
        ("prompt^,motion^", "^,^", "a dog,", "a cat,"),
        ("prompt", "a dog^", "^", "a cat"),
    ],
)
def test_merged_ods_rows_that_lose_nothing_are_accepted(tmp_path, rows):
    prompts = read_prompts(write_ods(tmp_path / "table.ods", *rows))
    assert [row[1:] for row in prompts] == [("a dog",), ("a cat",)]


def test_empty_column_asks_for_nothing(write):
    assert len(read_prompts(write("prompt,lora,seeds\na dog runs,none,\na cat runs\n"))) == 2


def test_key_of_a_later_json_record_is_refused(write):
    records = [{"prompt": "a dog runs"}, {"prompt": "a cat runs", "steps": 2}]
    with pytest.raises(UserError, match="cannot set `steps`"):
        read_prompts(write("\n".join(map(json.dumps, records)), "prompts.jsonl"))


def test_manifest_is_still_a_prompt_file(write):
    record = {"prompt": "a dog runs", "speed": "slow", "settings": {}, "sha256": "ab"}
    assert read_prompts(write(json.dumps(record), "manifest.jsonl")) == [("1", "a dog runs")]


def test_evaluation_reads_any_column(write):
    ((row, _),) = read_prompt_records(write("prompt,steps,seeds\na dog runs,2,7\n"))
    assert row == ("1", "a dog runs")


def test_command_names_all_refused_columns_and_writes_nothing(write, tmp_path):
    file = write("prompt,steps,seeds\na dog runs,2,7\n")
    done = in_process.run(tmp_path, "generate", "--prompts", file, "--out", "out")
    assert done.returncode == 2
    assert "`steps`" in done.stderr
    assert "`seeds`" in done.stderr
    assert "Ignoring" not in done.stderr
    assert not (tmp_path / "out").exists()
