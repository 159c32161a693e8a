"""Reading prompts from files and stdin, and deriving the seeds of their videos."""

import contextlib
import csv
import io
import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from unittest.mock import patch
from zipfile import ZipFile

import pyarrow
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from pyarrow import parquet

from demo_t2v.conditioning.motion_text import parse_motion_prompt
from demo_t2v.config import InferenceConfig
from demo_t2v.core.errors import UserError
from demo_t2v.inference.jobs import PromptRow, derive_video_seed, make_jobs
from demo_t2v.inference.prompt_files import read_prompts
from helpers.program import ROOT


@pytest.fixture(autouse=True, scope="module")
def _in_a_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with contextlib.chdir(tmp_path_factory.mktemp("prompts")):
        yield


def read(name: str, content: str | bytes) -> list[PromptRow]:
    """Write `content` to the file `name`, or to stdin for `-`, and read its prompts."""
    content = content.encode() if isinstance(content, str) else content
    if name != "-":
        Path(name).write_bytes(content)
    with patch("sys.stdin", io.TextIOWrapper(io.BytesIO(content))):
        return read_prompts(Path(name))


@pytest.mark.parametrize(
    ("name", "text", "prompts"),
    [
        ("a.csv", 'id,prompt\n,a 6" ruler, bent', [("1", 'a 6" ruler, bent')]),
        ("a.csv", 'id,prompt\n3,"say ""hi"", Ann"', [("3", 'say "hi", Ann')]),
        ("a.csv", "prompt\na car, wet; red\n", [("1", "a car, wet; red")]),
        ("a.csv", "\ufeffid,prompt\r\n1,a café\r\n,\r\n \r\n\r\n", [("1", "a café")]),
        ("a.csv", "prompt,id\na car,7\n", [("7", "a car")]),
        ("a.csv", " ID , Prompt ,\n1,a car,x", [("1", "a car")]),
        # Plain lines, as in the lists of VBench and EvalCrafter.
        ("a.txt", 'a "man"\r\nthe prompt\r\n\r\n', [("1", 'a "man"'), ("2", "the prompt")]),
        ("a.txt", "id, prompt\ncat,a cat\n", [("cat", "a cat")]),
        ("a.jsonl", '{"id": "b", "prompt": "a car, red", "more": 1}\n', [("b", "a car, red")]),
        ("a.jsonl", '\ufeff{"prompt": "a \u2028 fish"}\r\n\r\n \n', [("1", "a \u2028 fish")]),
        ("-", "id,prompt\n7,a car, red\n", [("7", "a car, red")]),
        ("-", '{"id": "7", "prompt": "a"}\n{"prompt": "b"}\n', [("7", "a"), ("2", "b")]),
        # Formats saved by spreadsheets, editors and other tools.
        ("a.csv", "id,prompt\n1,a\n , \n\n2,b\n", [("1", "a"), ("2", "b")]),
        ("a.csv", "My prompts,\n\nid,prompt\n1,a\n", [("1", "a")]),
        ("a.csv", '"Prompt";"id"\n"a, b";"1"\n', [("1", "a, b")]),
        ("a.csv", "id\tprompt\n1\ta, b\n", [("1", "a, b")]),
        ("a.csv", "\ufeffSEP=;\r\nid;prompt\r\n1;a, b\r\n", [("1", "a, b")]),
        ("a.csv", 'id, prompt\n1, "a, b"\n2, a, b\n', [("1", "a, b"), ("2", "a, b")]),
        ("a.csv", "id,prompt\n1,\u201ca, b\u201d\n2,\u201ea\u201c\n", [("1", "a, b"), ("2", "a")]),
        ("a.csv", "prompt\n\u201cStop\u201d, he says\n", [("1", "\u201cStop\u201d, he says")]),
        ("a.csv", 'id,prompt\n1, "Hi" he says\n2,b\n', [("1", '"Hi" he says'), ("2", "b")]),
        ("a.csv", "video id,Caption\n1.0,a\n2.0,b\n,c\n", [("1", "a"), ("2", "b"), ("3", "c")]),
        ("a.csv", "id,prompt\n1.0,a\n1.1,b\n", [("1.0", "a"), ("1.1", "b")]),
        (
            "a.csv",
            "id,Motion-Prompt,prompt\n1,rises,a\n2,n/a,b\n",
            [("1", "a", "rises"), ("2", "b")],
        ),
        ("a.csv", "id,prompt\r1,a\r2,b", [("1", "a"), ("2", "b")]),
        ("a.txt", "id;prompt\ncat;a cat\n", [("cat", "a cat")]),
        ("a.txt", "a cat\n\na dog, text\n", [("1", "a cat"), ("2", "a dog, text")]),
        (
            "a.txt",
            "Prompt: a cat\nPrompt: a dog\n",
            [("1", "Prompt: a cat"), ("2", "Prompt: a dog")],
        ),
        ("a.json", '[\n{"Prompt": "a"},\n{"prompt": "b", "ID": 7.0}]', [("1", "a"), ("7", "b")]),
        ("a.json", '["a", "b"]', [("1", "a"), ("2", "b")]),
        ("a.jsonl", '{"prompt": "a"},\n{"prompt": "b"},\n', [("1", "a"), ("2", "b")]),
        ("a.csv", "prompt\na\xa0car\x00\n", [("1", "a car")]),
        ("-", "a frog falls\na bell", [("1", "a frog falls"), ("2", "a bell")]),
        ("a.csv", 'a frog falls\n"a bell, loud"', [("1", "a frog falls"), ("2", "a bell, loud")]),
        ("a.txt", '"a frog, red",\n"a ""bell""",', [("1", "a frog, red"), ("2", 'a "bell"')]),
        ("a.txt", "'a frog',\n\u201ca bell\u201d", [("1", "a frog"), ("2", "a bell")]),
        ("a.txt", "a\u200b frog\n\ufeffa bell\x1a", [("1", "a frog"), ("2", "a bell")]),
        ("a.txt", "\u2013 a frog\no\ta bell", [("1", "a frog"), ("2", "a bell")]),
        ("a.txt", "1\ta frog\n2\ta bell", [("1", "a frog"), ("2", "a bell")]),
        ("a.yaml", "- a frog\n- {id: 7, prompt: no}", [("1", "a frog"), ("7", "no")]),
    ],
)
def test_prompts_are_read(name: str, text: str, prompts: list[tuple[str, str]]) -> None:
    assert read(name, text) == prompts


@pytest.mark.parametrize(
    ("name", "content", "line"),
    [
        ("a.csv", "", "is empty ... `prompt`"),
        ("a.csv", "name,size\n1,2\n", "`prompt` ... name, size"),
        ("a.csv", "id,prompt,seed\n1,a,-1\n", "`seed` ... '-1'"),
        ("a.csv", f"id,prompt,seed\n1,a,{2**63}\n", "`seed` ... 2^63 - 1"),
        ("a.csv", "sep=;\nid,prompt\n1,a\n", "`prompt` ... id,prompt"),
        ("a.csv", "id,prompt\n\n,\n", "contains no prompts"),
        ("a.csv", "id,prompt\n1,a\n2, \n", "row 2 (line 3) ... `prompt` ... empty"),
        ("a.csv", "id,prompt\n1,a\n2\n", "row 2 (line 3) ... `prompt` ... empty"),
        ("a.csv", "prompt;id\na; b;1\n", "row 1 (line 2) ... semicolons"),
        ("a.csv", "prompt,id\na, b,1\n", "row 1 (line 2) ... Quote"),
        ("a.csv", 'id,prompt\n1,a\n2,"b\n3,c\n', "line 4: Invalid CSV"),
        ("a.csv", 'id,prompt\n1,"a" b\n', "line 2: Invalid CSV"),
        ("a.csv", f"prompt\n{'a car ' * 22_000}\n", "line 2 ... 131,072"),
        ("a.csv", b"id,prompt\n1,\xff\x00\x00", "is not a text file"),
        ("a.csv", "id,prompt\n1,schöne Flüße für Bären\n".encode() + b"\xff", "line 3 ... UTF-8"),
        ("a.csv", f"id,prompt\n{'a' * 10_001},a\n", "`id` ... 10,001"),
        ("a.jsonl", '{"prompt": "a", "motion": ["%s"]}' % ("a" * 100_000), "the limit is 100,000"),
        ("a.txt", "a" * 99_999, "99,999 ... 10,000"),
        ("a.jsonl", '{"prompt": "a"}\n{}\n', "row 2: column `prompt` is empty"),
        ("a.jsonl", "[]", "contains no prompts"),
        ("a.jsonl", '{"prompt": "a"}\n3', "row 2: Expected a JSON object"),
        ("a.jsonl", '{"prompt": "a"}\n{"prompt": "C:\\dir"}', "line 2: Invalid JSON in column 15"),
        ("a.json", '["a",\n"b\nc"]', "line 2: Invalid JSON"),
        ("a.json", "{'prompt': 'a'}", "line 1: Invalid JSON"),
        ("a.json", '[{"prompt": "a}]', "line 1: Invalid JSON"),
        ("a.csv", "id,prompt,motion\n1,a,#REF!\n", "row 1 (line 2) ... `motion` ... #REF!"),
        ("a.jsonl", '{"prompt": 3}', "row 1 ... `prompt` ... int"),
        ("a.jsonl", '{"prompt": "a", "id": []}', "row 1 ... `id` ... list"),
        ("a.jsonl", '{"prompt": "a \\ud83d"}', "`prompt` ... surrogate ... position 3"),
        ("a.jsonl", '{"prompt": "a", "motion": "\\ud83d"}', "`motion` ... surrogate"),
        ("-", "caption_en\na\n", "`prompt` ... caption_en"),
        # Unsupported formats and leftovers of failed downloads.
        ("a.txt", "{\\rtf1\\ansi\n\\f0 a frog}", "RTF"),
        ("a.txt", "\ufeff\n<!DOCTYPE html>\n<p>", "HTML"),
        ("a.txt", "version https://git-lfs.github.com/spec/v1\n", "is a Git LFS pointer"),
        ("a.txt", "['a frog', 'a bell']", "line 1: Invalid JSON"),
        ("-", '{"prompt": ""}', "row 1 ... `prompt` ... empty"),
        ("a.parquet", "PAR1 and no more", "Cannot read a.parquet as Parquet"),
        ("a.xlsx", b"PK\x03\x04 and no more", "Cannot read a.xlsx as a workbook"),
    ],
    ids=lambda value: repr(value)[:50],
)
def test_invalid_files_are_rejected(name: str, content: str | bytes, line: str) -> None:
    with pytest.raises(UserError) as error:
        read(name, content)
    source = "standard input" if name == "-" else name
    assert str(error.value).startswith((source, f"Cannot read {source}"))
    assert all(part in str(error.value) for part in line.split(" ... "))
    assert "\n" not in str(error.value)
    assert len(str(error.value)) < 300


@pytest.mark.parametrize(
    ("name", "text", "prompts", "skipped"),
    [
        # Comments count as rows, so ids match older versions that read them as prompts.
        ("a.txt", "# night\na frog\n\n// snow\na bell", {"2": "a frog", "4": "a bell"}, "2 lines"),
        ("a.txt", "#sunset\n#1 fan\n#\n## x", {"1": "#sunset", "2": "#1 fan"}, "2 lines"),
        ("a.csv", "prompt\n# night\na frog\n", {"2": "a frog"}, "1 line "),
        ("a.csv", "# of me, 2026\nid,prompt\n# 1,a\n2,b\n", {"2": "b"}, "1 line "),
        ("a.txt", "a\n```\nb\n```\nc", {"1": "a", "3": "b", "5": "c"}, "2 "),
        ("a.txt", "Two prompts:\n\n1. a\n2. b\n", {"2": "a", "3": "b"}, "1 line "),
        ("a.txt", "Sure!\n\n1. a frog\n2. b\n\nEnjoy!", {"2": "a frog", "3": "b"}, "2 lines"),
        ("a.txt", "a frog\n- b\n- c", {"1": "a frog", "2": "b", "3": "c"}, ""),
        ("a.txt", "1. a frog\na bell\n2. c", {"1": "a frog", "2": "a bell", "3": "c"}, ""),
        ("a.txt", "- a frog\n* [x] a bell", {"1": "a frog", "2": "a bell"}, ""),
        ("a.txt", "3. Liga\n7. Himmel", {"1": "3. Liga", "2": "7. Himmel"}, ""),
        ("a.md", "# All\n\n## Night\n- a frog\n", {"3": "a frog"}, "2 lines"),
        ("a.csv", "```csv\nid,prompt\nx,a frog\n```\nEnjoy!", {"x": "a frog"}, ""),
        ("a.txt", 'Sure!\n```json\n["a frog", "a bell"]\n```', {"1": "a frog", "2": "a bell"}, ""),
        ("a.csv", "| id | prompt |\n|:--|:-:|\n| x | a \\| b |\n", {"x": "a | b"}, ""),
        ("a.txt", "A table\n\n|prompt|\n|---|\n|a frog|\n\nEnjoy!", {"2": "a frog"}, "1 line "),
        ("a.txt", "**Prompt 1:** a\n**Prompt 2:** a **red** car", {"1": "a", "2": "a red car"}, ""),
        ("a.txt", "Prompts:\na frog\na bell", {"2": "a frog", "3": "a bell"}, "1 line "),
        ("a.csv", "id,prompt\nx,a\n\ufeffid,prompt\ny,b", {"x": "a", "y": "b"}, "1 line "),
        # JSON layouts written by other tools.
        ("a.json", '{"1": "a frog", "2": "a bell"}', {"1": "a frog", "2": "a bell"}, ""),
        ("a.json", '{"x": {"prompt": "a"}, "y": {"prompt": "b"}}', {"x": "a", "y": "b"}, ""),
        ("a.json", '{\n"prompts": [\n"a",\n"b"\n]\n}', {"1": "a", "2": "b"}, ""),
        ("a.json", '{"v": 1, "rows": [{"id": "x", "text": "a"}]}', {"x": "a"}, ""),
        ("a.json", '{"id": ["x", "y"], "prompt": ["a", "b"]}', {"x": "a", "y": "b"}, ""),
        ("a.json", '{"prompt": {"0": "a"}, "id": {"0": "x"}}', {"x": "a"}, ""),
        ("a.json", '["a // b, ]", // no\n/* no */ "c",\n]', {"1": "a // b, ]", "2": "c"}, ""),
        ("a.jsonl", '# no\n{"prompt": "a"}\n{\n"prompt": "b"}', {"1": "a", "2": "b"}, ""),
        ("a.json", '[{"prompt": "a", "id": NaN, "seed": NaN}]', {"1": "a"}, ""),
        ("a.csv", "id,prompt\n1,#REF!\n,a\n3,#N/A\n#N/A,b", {"2": "a", "4": "b"}, "Skipping"),
    ],
)  # fmt: skip
def test_non_prompt_lines_are_skipped(
    name: str, text: str, prompts: dict[str, str], skipped: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert dict(read(name, text)) == prompts
    logged = [record.getMessage() for record in caplog.records]
    expected = f": Skipped {skipped}" if skipped[:1].isdigit() else skipped
    assert expected in logged[0] if skipped else not logged


def test_curly_quotes_protect_commas(caplog: pytest.LogCaptureFixture) -> None:
    assert read("a.csv", "id,prompt\n1,\u201ca fish, slowly\u201d\n") == [("1", "a fish, slowly")]
    assert not caplog.records


def test_unreadable_paths(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"none\.csv: No such file"):
        read_prompts(Path("none.csv"))
    with pytest.raises(UserError, match="Cannot read prompts from"):
        read_prompts(tmp_path)


@pytest.mark.parametrize(
    ("text", "names", "line"),
    [
        ('id,prompt\nA,"a\nb"\na,c\n', ["A", "a-2"], "row 2 to a-2"),
        ("id,prompt\n2,a\n,c\n", ["2", "2-2"], "row 2 to 2-2"),
        ("id,prompt\n1,a\n1,b\n1,c\n1-2,d\n", ["1", "1-3", "1-4", "1-2"], "row 3 to 1-4"),
        ("id,prompt\n" + "1,a\n" * 6, ["1", *(f"1-{n}" for n in range(2, 7))], "and 2 more"),
    ],
)
def test_duplicate_ids_are_numbered(
    caplog: pytest.LogCaptureFixture, text: str, names: list[str], line: str
) -> None:
    assert [name for name, _ in read("a.csv", text)] == names
    (record,) = caplog.records
    assert record.getMessage().startswith("a.csv, row ")
    assert "`id`" in record.getMessage()
    assert line in record.getMessage()


def test_only_rank_0_warns_about_duplicate_ids(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    read("a.csv", "id,prompt\n1,a\n2,a\n")
    monkeypatch.setenv("RANK", "1")
    read("a.csv", "id,prompt\n1,a\n1,a\n")
    assert not caplog.records


def test_parquet() -> None:
    rows = {"id": [7, None], "prompt": ["a car, red", "a fish"], "n": [1.0, 2.0]}
    parquet.write_table(pyarrow.table(rows), "a.parquet")
    assert read_prompts(Path("a.parquet")) == [("7", "a car, red"), ("2", "a fish")]
    parquet.write_table(pyarrow.table({"size": ["a car"]}), "b.parquet")
    with pytest.raises(UserError, match=r"b\.parquet .*`prompt`.* size"):
        read_prompts(Path("b.parquet"))


def test_example_prompt_file() -> None:
    assert len(read_prompts(ROOT / "prompts" / "examples.csv")) == 8


def test_seeds_depend_only_on_seed_id_and_repeat() -> None:
    few = make_jobs([("b", "y")], repeat=2, seed=5)
    many = make_jobs([("a", "x"), ("b", "z")], repeat=4, seed=5)
    assert [job.seed for job in few] == [job.seed for job in many[4:6]]
    assert len({job.seed for job in many}) == 8
    assert derive_video_seed(5, "b", 0) == 0xE079E5402D18  # golden value: seeds must stay stable
    assert many[-1].seed == 0xA2CCC48B9192
    assert derive_video_seed(6, "b", 0) != derive_video_seed(5, "b", 0)


@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"]
)
def test_unicode_encodings_are_read(encoding: str) -> None:
    text = "ein Bär, 一只青蛙 🐸"
    assert read("a.csv", f"id,prompt\r\n1,{text}\r\n".encode(encoding)) == [("1", text)]


@pytest.mark.parametrize("name", ["a.csv", "a.txt", "-"])
@pytest.mark.parametrize(("rows", "newline"), [(0, "\r\n"), (3000, "\n"), (40, "\r")])
@pytest.mark.parametrize(
    ("encoding", "text"),
    [("cp1252", "a naïve robot"), ("cp932", "カエルが空から落ちる"), ("gbk", "海浪拍打着岩石")],
)
def test_code_pages_are_refused_with_their_line(name, rows, newline, encoding, text) -> None:
    content = newline.join(["prompt", *["a dog runs"] * rows, text, "a cat"]).encode(encoding)
    with pytest.raises(UserError, match=rf'line {rows + 2}: .*"CSV UTF-8"'):
        read(name, content)


def test_rows_can_set_seed_and_negative_prompt() -> None:
    largest = 2**63 - 1  # the same limit as --seed
    lines = ("prompt,Seed,negative prompt", f"a,{largest},blurry", "b,,", "c,nan,nan", "d,-,None")
    first, *others = make_jobs(read("a.csv", "\n".join(lines)), repeat=1, seed=3)
    assert (first.seed, first.negative_prompt) == (derive_video_seed(largest, "1", 0), "blurry")
    assert [job.seed for job in others] == [derive_video_seed(3, name, 0) for name in "234"]
    assert [job.negative_prompt for job in others] == [None] * 3


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.csv", "id,seed,prompt\n0,0,a car"),
        ("a.jsonl", '{"id": 0, "seed": 0, "prompt": "a car"}'),
        ("a.yaml", "- {id: 0, seed: 0, prompt: a car}"),
    ],
    ids=["csv", "jsonl", "yaml"],
)
def test_zero_is_not_an_empty_cell(name: str, text: str) -> None:
    jobs = make_jobs(read(name, text), repeat=2, seed=3)
    assert [job.seed for job in jobs] == [derive_video_seed(0, "0", repeat) for repeat in (0, 1)]
    assert jobs[0].manifest_fields.items() >= {"id": "0", "repeat": 0, "row_seed": 0}.items()


def test_windows_image_paths_are_resolved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    (tmp_path / "pictures").mkdir()
    (tmp_path / "pictures/cat.png").touch()
    names = ("pictures\\cat.PNG", "~/pictures/cat.png", "gone.png")
    (tmp_path / "a.json").write_text(json.dumps([{"prompt": "a", "image": n} for n in names]))
    found = [row.image for row in read_prompts(tmp_path / "a.json")]
    names = ("pictures/cat.png", "pictures/cat.png", "gone.png")
    assert [*map(Path, found)] == [tmp_path / name for name in names]


def test_unused_columns_warn_once(caplog: pytest.LogCaptureFixture) -> None:
    read("a.csv", "id,prompt,Style,size\n1,a,b,c\n2,a,b,c\n")
    (message,) = caplog.messages
    assert re.findall(r"a\.csv|`\w+`", message) == ["a.csv", "`Style`", "`size`"]


@pytest.mark.parametrize("rows", ["1,a frog falls, slowly\n2,a", "2,a\n1,a frog falls, slowly"])
def test_unquoted_comma_is_refused_if_rows_omit_the_column(rows: str) -> None:
    with pytest.raises(UserError, match=r"a\.csv, row \d .*'slowly'.*`motion`"):
        read("a.csv", f"id,prompt,motion\n{rows}\n")


@pytest.mark.parametrize("others", [0, 2989])
@pytest.mark.parametrize("row", [",a dog,runs", ",a dog, runs"])
def test_space_before_a_column_that_all_rows_have_warns_once(caplog, others: int, row: str) -> None:
    lines = ["id,prompt,motion", *(f"{n}{row}" for n in range(others)), "x,a frog, falls"]
    rows = read("a.csv", "\n".join(lines))
    assert (len(rows), rows[-1][1:3]) == (others + 1, ("a frog", "falls"))
    (message,) = caplog.messages
    assert "`motion`" in message


@pytest.mark.parametrize(
    "text",
    [
        "id, prompt, motion\n1, a frog, falls\n2, a",
        "id,prompt, motion\n1,a frog, falls\n2,a",
        'id,prompt,motion\n1,"a frog", falls\n2,a',
        "id,prompt,motion\n1,a frog,falls\n2,a",
        "id\tprompt\tmotion\n1\ta frog\t falls\n2\ta",
        "id|prompt|motion\n1|a frog| falls\n2|a",
        "id,prompt,seed\n1,a frog, 7\n2,a",
        "id,prompt,image\n1,a frog, frog.png\n2,a",
        "prompt,seed,motion\na frog,3, falls\na",
        "prompt,negative_prompt,motion\na frog,, falls\na",
    ],
)
def test_space_that_cannot_continue_a_sentence_is_ignored(caplog, text: str) -> None:
    assert [row[1] for row in read("a.csv", text)] == ["a frog", "a"]
    assert not caplog.records


def workbook(rows: str, sheets: int = 1, hidden: int = 0) -> bytes:
    """Build an Excel workbook with the XML `rows` in each sheet, hiding the first `hidden`."""
    main = "http://schemas.openxmlformats.org/spreadsheetml/2006/main"
    kinds = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
    package = "http://schemas.openxmlformats.org/package/2006/relationships"
    numbers = range(1, sheets + 1)
    states = ["hidden"] * hidden + ["visible"] * sheets
    listed = "".join(
        f'<sheet name="S{n}" sheetId="{n}" r:id="r{n}" state="{state}"/>'
        for n, state in zip(numbers, states, strict=False)
    )
    links = "".join(
        f'<Relationship Id="r{n}" Type="{kinds}/worksheet" Target="worksheets/s{n}.xml"/>'
        for n in numbers
    )
    stream = io.BytesIO()
    with ZipFile(stream, "w") as file:
        root = f'<Relationship Id="r" Type="{kinds}/officeDocument" Target="xl/workbook.xml"/>'
        file.writestr("_rels/.rels", f'<Relationships xmlns="{package}">{root}</Relationships>')
        file.writestr(
            "xl/workbook.xml",
            f'<workbook xmlns="{main}" xmlns:r="{kinds}"><sheets>{listed}</sheets></workbook>',
        )
        file.writestr(
            "xl/_rels/workbook.xml.rels",
            f'<Relationships xmlns="{package}">{links}</Relationships>',
        )
        for n in numbers:
            sheet = f'<worksheet xmlns="{main}"><sheetData>{rows}</sheetData></worksheet>'
            file.writestr(f"xl/worksheets/s{n}.xml", sheet)
    return stream.getvalue()


@pytest.mark.parametrize("name", ["a.xlsx", "a.csv"])
def test_workbooks(name: str, caplog: pytest.LogCaptureFixture) -> None:
    def text(cell: str, content: str) -> str:
        return f'<c r="{cell}" t="inlineStr"><is><t>{content}</t></is></c>'

    rows = (
        f"<row r='1'>{text('A1', 'My prompts')}</row>"
        f"<row r='3'>{text('A3', 'ID')}{text('B3', 'Prompt')}</row>"
        f"<row r='4'><c r='A4'><v>7</v></c>{text('B4', 'a, b')}</row>"
    )
    assert read(name, workbook(rows)) == [("7", "a, b")]
    assert not caplog.records
    comment = f"<row r='5'>{text('A5', '# snow')}</row><row r='6'>{text('B6', 'c')}</row>"
    assert read(name, workbook(rows + comment)) == [("7", "a, b"), ("3", "c")]
    assert "Skipped 1 line " in caplog.text
    assert read(name, workbook(rows, sheets=2)) == [("7", "a, b")]
    assert "has several sheets. Only 'S1' is read." in caplog.text
    assert read(name, workbook(rows, sheets=2, hidden=1)) == [("7", "a, b")]
    assert "'S2'" not in caplog.text  # it is the only visible sheet
    locked = b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1" + "EncryptedPackage".encode("utf-16-le")
    with pytest.raises(UserError, match=r"password"):
        read(name, locked)
    without = patch.dict("sys.modules", python_calamine=None)
    with without, pytest.raises(UserError, match=r"CSV.*pip install"):
        read(name, workbook(rows))


PIECES = (
    *(b"prompt", b"id", b"seed", b"a car", b"1", b",", b";", b"\t", b"|", b'"', b"'", b"\n", b"\r"),
    *(b" ", b"- ", b"1. ", b"# ", b"```", b"---", b"[", b"]", b"{", b"}", b":", b'{"prompt": "a"}'),
    *(
        b"\\|",
        b"sep=;",
        "\u201c".encode(),
        b"#REF!",
        b"\0",
        b"\xff",
        b"\xe9",
        b"\xfe",
        b"PK\3\4",
        b"PAR1",
    ),
    *(b"\xef\xbb\xbf", "\u2028".encode(), b"id,prompt\n"),
)
names = st.sampled_from(["a.csv", "a.txt", "a.json", "a.jsonl", "a.md", "a.yaml"])


@given(names, st.lists(st.sampled_from(PIECES), max_size=10).map(b"".join) | st.binary())
@example("a.csv", b"prompt\na car in a caf\xe9")
@example("a.yaml", b"null: a\n[a]: b")
def test_any_file_is_read_or_rejected(name: str, content: bytes) -> None:
    try:
        assert read(name, content)
    except UserError as error:
        (_,) = str(error).splitlines()


texts = st.text(
    st.characters(exclude_categories=["C", "Z"]) | st.sampled_from(" ,;\t\"'\n|"), min_size=1
)


@given(st.lists(texts.filter(str.strip), min_size=1), st.sampled_from(",;\t"))
def test_csv_and_json_round_trip(prompts: Sequence[str], mark: str) -> None:
    prompts = [f"a {prompt.strip()}" for prompt in prompts]
    table = io.StringIO(newline="")
    csv.writer(table, delimiter=mark).writerows([["id", "prompt"], *enumerate(prompts, 1)])
    expected = [(str(number), prompt) for number, prompt in enumerate(prompts, 1)]
    assert read("a.csv", table.getvalue()) == expected
    assert read("a.json", json.dumps(prompts)) == expected


def test_row_values_override_the_config() -> None:
    motion = ("0: rises", "4: falls")
    config = InferenceConfig(motion=motion, negative_prompt="blur", speed="2px")
    rows = [("1", "a car"), PromptRow(("2", "a car", "grows"), negative_prompt="snow")]
    first, second = make_jobs(rows, 1, 0, config)
    assert parse_motion_prompt(first.motion) == parse_motion_prompt(motion)
    assert (first.negative_prompt, first.speed) == ("blur", "2px")
    assert second.text_inputs == ("a car", "grows", "snow", "2px")


@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("a frog falls --d 42 --n blurry", "--d 42 --n blurry"),
        ("a frog falls|42", "|42"),
        ("a frog falls | seed: 42 | blurry", "| seed: 42 | blurry"),
        ("a frog falls -- slowly, a well--known scene", ""),
        ("a frog | 2 bells", ""),
    ],
)
def test_options_of_other_tools_are_refused_without_a_header(line: str, option: str) -> None:
    expected = [("1", "a bell"), ("2", line)]
    assert read("a.txt", f"prompt\na bell\n{line}") == expected
    if option:
        with pytest.raises(UserError, match=re.escape(f"a.txt, line 2: '{option}'")):
            read("a.txt", f"a bell\n{line}")
    else:
        assert read("a.txt", f"a bell\n{line}") == expected
