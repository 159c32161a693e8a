"""Prompt and caption tables in workbooks, and their agreement with CSV files."""

import csv
import datetime
import random
import re
from unittest.mock import patch

import numpy as np
import pytest
from openpyxl import Workbook

from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.data.pairing import PairingOptions
from demo_t2v.data.pairing.tables import pair_with_table, read_records
from demo_t2v.inference.grid import PromptGrid
from demo_t2v.inference.jobs import PromptRow, make_jobs
from demo_t2v.inference.prompt_files import read_prompts
from demo_t2v.inference.routing import prepare_workload
from helpers.folder_writer import store_video

FORMATS = ["csv", "xlsx"]


@pytest.fixture
def write(tmp_path):
    def write_table(rows, extension="xlsx", merged=()):
        file = tmp_path / f"shots.{extension}"
        if extension == "csv":
            width = max(map(len, rows))
            with file.open("w", encoding="utf-8", newline="") as stream:
                csv.writer(stream).writerows([*row, *[""] * (width - len(row))] for row in rows)
            return file
        book = Workbook()
        for row in rows:
            book.active.append(row)
        for cell in book.active["A"]:
            if cell.value == "#SPILL!":
                cell.data_type = "e"
        for area in merged:
            book.active.merge_cells(area)
        book.save(file)
        return file

    return write_table


def read_pairs(file):
    options = PairingOptions()
    pairs = pair_with_table(file.name, read_records(file, options), None, options).pairs
    return [pair._replace(unread=None) for pair in pairs]  # which names the file


def sample_table(rng, required, optional):
    """Return a table with a random layout, and its number of data rows."""
    texts = ["a dog", "a cat, wet; red", 'a 6" ruler', "ein Bär", "two\nlines", " padded ", 1984]
    values = {
        "id": [1, 2, 30, -4, 1.5, "1b", "007", "1.0", 10**14, datetime.date(2026, 1, 2), None],
        "video": [1, 1053841541, "1b", "a.mp4", "007"],
        "seed": [0, 7, "8", 2**40, "n/a", None],
        "prompt": texts,
        "caption": texts,
    }
    names = [*required, *rng.sample(optional, rng.randint(1, len(optional)))]
    rng.shuffle(names)
    header = [rng.choice([name, name.title()]) for name in names]
    titles = [[], [["Prompts"]], [["Caption"], []], [["Prompts"], ["by Ann"]], [["Shots", 2026]]]
    rows = [*rng.choice(titles), header]
    count = rng.randint(1, 6)
    for _ in range(count):
        rows.append([rng.choice(values.get(name, [*texts, 0.5, None])) for name in names])
        rows += rng.choice([[], [], [[]], [["# night"]], [header]])
    margin = [None] * rng.randint(0, 1)
    return [row if row == ["# night"] else [*margin, *row] for row in rows], count


@pytest.mark.slow
def test_workbooks_and_csv_files_give_the_same_jobs(write):
    for seed in range(150):
        optional = ["id", "motion", "seed", "negative", "notes"]
        rows, count = sample_table(random.Random(seed), ["prompt"], optional)
        text, book = (make_jobs(read_prompts(write(rows, kind)), 1, 0) for kind in FORMATS)
        assert text == book, rows
        assert len(book) == count, rows


def test_workbooks_and_csv_files_give_the_same_captions(write):
    for seed in range(100):
        rows, count = sample_table(random.Random(seed), ["video", "caption"], ["motion", "notes"])
        text, book = (read_pairs(write(rows, kind)) for kind in FORMATS)
        assert text == book, rows
        assert len(book) == count, rows


@pytest.mark.parametrize("extension", FORMATS)
@pytest.mark.parametrize(
    "rows",
    [
        [["Prompts"], ["id", "prompt"], [1, "a dog"]],
        [["Prompts"], [], ["Shot", "Description"], [1, "a dog"]],
        [["Prompts", "draft 2"], ["id", "prompt", "notes"], [1, "a dog"]],
        [["Prompts"], ["a dog"]],
        [["prompt"], ["a dog", "text"]],
        [[None, "prompt"], [0, "a dog"]],
        [["a dog"]],
        [["Prompts"], ["by Ann"], ["Shot", "Description"], [1, "a dog"]],
        [["prompt", "prompt", "Prompt"], ["a dog", "a dog"]],
    ],
)
def test_header_is_found(write, rows, extension):
    assert read_prompts(write(rows, extension)) == [("1", "a dog")]


@pytest.mark.parametrize(
    ("text", "prompt"),
    [
        ("Prompts\nid;prompt\n1;a dog", "a dog"),
        ("# Prompts\n\nid, prompt\n1, a dog", "a dog"),
        ("Prompts\nshot, prompt\n1, a dog", "a dog"),
        ("Prompts\na sign, text", "a sign, text"),
        ("prompt\ntext, motion, neon", "text, motion, neon"),
        ("prompt\nlogo,text", "logo,text"),
        ("prompt\n1,000 birds", "1,000 birds"),
        ("id,page_dir,prompt\n1,001_050, a dog", "a dog"),  # as in WebVid
    ],
)
def test_typed_tables_are_read_without_warnings(tmp_path, caplog, text, prompt):
    file = tmp_path / "shots.csv"
    file.write_text(text, encoding="utf-8")
    assert read_prompts(file) == [("1", prompt)]
    assert all("unused columns" in message for message in caplog.messages)


@pytest.mark.parametrize("extension", FORMATS)
@pytest.mark.parametrize(
    "rows",
    [
        [["Prompts"], ["id", "idea"], ["a", "a dog"]],
        [["Prompts"], ["Nr", "Szene"], [1, "a dog"]],
        [["Prompts"], [1, "a dog"]],
        [["Prompt"], ["Nr", "Szene"], [1, "a dog"]],
        [["Prompts"], ["by Ann"], ["Nr", "Szene"], ["S01", "a dog"]],
        [["Prompts"], ["prompt"], ["a dog"]],
        [["Description", "my shots"], ["id", "prompt"], [1, "a dog"]],
        [["prompt", "Prompt"], ["a dog", "a cat"]],
    ],
)
def test_ambiguous_header_is_refused(write, rows, extension):
    with pytest.raises(UserError, match=r"line 1: '\w+' could be a title|several `prompt` columns"):
        read_prompts(write(rows, extension))


@pytest.mark.parametrize("extension", FORMATS)
@pytest.mark.parametrize(
    "rows",
    [
        [["Prompts"], ["a neon sign", "text"], ["a cat", "animal"]],
        [["Prompts"], ["a dog runs", "motion"], ["a cat", "static"]],
        [["prompt", "input", "tests"], ["a dog", "text", "motion"], ["a cat", "image", "color"]],
        [["Description", "Shot"], ["a sign", 1, "text"], ["a cat", 2]],
    ],
)
def test_labels_that_are_column_names_stay_data(write, rows, extension):
    assert read_prompts(write(rows, extension)) == [("1", rows[1][0]), ("2", "a cat")]


@pytest.mark.parametrize("prompt", ["a dog,motion,4k", "a sign,text", "a poster, text, name"])
def test_tags_that_are_column_names_stay_in_the_prompt(tmp_path, prompt):
    file = tmp_path / "shots.csv"
    file.write_text(f"Prompts\n{prompt}\na cat", encoding="utf-8")
    assert read_prompts(file) == [("1", prompt), ("2", "a cat")]


@pytest.mark.parametrize("extension", FORMATS)
def test_an_error_does_not_turn_motion_scores_into_captions(write, extension):
    rows = [["video", "caption", "motion"], [1, "a dog", 3], [2, "a cat", "#DIV/0!"]]
    assert [pair.motion for pair in read_pairs(write(rows, extension))] == ["", ""]


def test_cover_sheet_is_not_read_as_a_list(tmp_path):
    book = Workbook()
    book.active.append(["Read me first"])
    book.create_sheet().append(["prompt"])
    book.save(tmp_path / "shots.xlsx")
    with pytest.raises(UserError, match="has no `prompt` column"):
        read_prompts(tmp_path / "shots.xlsx")


def test_merged_cells_apply_to_each_non_empty_row(write):
    rows = [["Prompts"], ["prompt", "motion"], [], ["a", "jumps"], [], ["b"], [None, "runs"], ["c"]]
    file = write(rows, merged=["A1:B1", "A2:A3", "B2:B3", "A4:A5", "B4:B6", "A6:A7", "F9:G12"])
    expected = [("1", "a", "jumps"), ("2", "b", "jumps"), ("3", "b", "runs"), ("4", "c")]
    assert read_prompts(file) == expected


def test_caption_tables_have_merged_and_error_cells(write, caplog):
    rows = [["video", "caption", "motion"], [1, "a dog", "runs"], [2, None, "#NUM!"], [3, "#REF!"]]
    pairs = read_pairs(write(rows, merged=["B2:B3"]))
    assert [pair[:2] for pair in pairs] == [("1", ("a dog",)), ("2", ("a dog",)), ("3", ())]
    assert re.search("line 3.*#NUM!", caplog.text)
    assert re.search("line 4.*#REF!", pairs[2].problem)


def test_unreadable_cells_are_named(write, caplog):
    rows = [["prompt", "words"], ["#REF!"], [None, "#DIV/0!"], ["a", "#N/A"], ["#N/A"], ["=A4"]]
    assert read_prompts(write(rows)) == [("1", "a")]  # the ID that version 0.8 stored
    assert re.search("line 2.*#REF!", caplog.text)
    assert re.search("formula.*A6", caplog.text)
    with pytest.raises(UserError, match=r"line 2.*`seed`.*#REF!"):
        read_prompts(write([["prompt", "seed"], ["a", "#REF!"]]))
    with pytest.raises(UserError, match=r"line 2.*`seed`.*integer"):
        read_prompts(write([["prompt", "seed"], ["a", 2**60 + 1]]))


def test_newer_errors_are_never_prompts(write, caplog):
    assert read_prompts(write([["prompt"], ["a"], ["#SPILL!"]])) == [("1", "a")]
    assert re.search("line 3.*#SPILL!", caplog.text)


def test_workbook_is_read_without_openpyxl(write, caplog):
    file = write([["prompt"], ["a"], ["#REF!"]])
    with patch.dict("sys.modules", openpyxl=None):
        assert read_prompts(file) == [("1", "a")]
    assert "#REF! are read as empty" in caplog.text


def store_videos(config, jobs):
    work = prepare_workload(config, jobs)
    del work.plan.shared["version"]  # as in earlier releases
    for job in work.jobs:
        store_video(work.folder, work.plan, job, np.zeros((2, 16, 16, 3), np.uint8))
    return [*work.list_files().values()]


@pytest.mark.parametrize("options", [{}, {"model": "sprites"}])
def test_videos_with_float_ids_stay_finished(write, tmp_path, options):
    config = InferenceConfig(out=str(tmp_path / "out"), seed=3, **options)
    old = [(name, "a frog falls") for name in ("1.0", "1b", "1.0-2", "2.0")]
    *_, deleted = store_videos(config, make_jobs(old, 1, 3))
    deleted.unlink()
    rows = read_prompts(write([["id", "prompt"], *([n, "a frog falls"] for n in (1, "1b", 1, 2))]))
    assert [name for name, _ in rows] == ["1", "1b", "1-2", "2"]
    assert [job.id for job in prepare_workload(config, make_jobs(rows, 1, 3)).missing] == ["2"]
    other_seed = config.model_copy(update={"seed": 4})
    assert len(prepare_workload(other_seed, make_jobs(rows, 1, 4)).missing) == 4
    both = make_jobs([old[0], rows[0]], 1, 3)
    assert [job.id for job in prepare_workload(config, both).missing] == ["1"]


def test_video_with_a_float_id_and_its_own_seed_stays_finished(write, tmp_path):
    config = InferenceConfig(out=str(tmp_path / "out"), model="sprites", seed=3)
    store_videos(config, make_jobs([PromptRow(("1.0", "a frog falls"), seed=0)], 1, 3))
    rows = read_prompts(write([["id", "seed", "prompt"], [1, 0, "a frog falls"]]))
    assert not prepare_workload(config, make_jobs(rows, 1, 3)).missing


def test_grid_column_with_a_float_id_never_mixes_seeds(tmp_path):
    config = InferenceConfig(out=str(tmp_path), model="sprites", seed=3)
    old = PromptGrid([("1.0", "a frog")], [("1.0", "falls")]).make_jobs(3)
    store_videos(config, old)
    jobs = PromptGrid([("1", "a frog")], [("1", "falls"), ("2", "rises")]).make_jobs(3)
    assert not prepare_workload(config, jobs[:1]).missing
    with pytest.raises(UserError, match="--overwrite"):
        prepare_workload(config, jobs)
