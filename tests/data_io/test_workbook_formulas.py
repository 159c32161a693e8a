"""Scripts write formulas without results, which must not pass for empty cells."""

import pytest

from demo_t2v.core.errors import UserError
from demo_t2v.inference.prompt_files import read_prompts

openpyxl = pytest.importorskip("openpyxl")
pytest.importorskip("python_calamine")


def read(tmp_path, *rows):
    book = openpyxl.Workbook()
    for row in rows:
        book.active.append(row)
    book.save(tmp_path / "a.xlsx")
    return [row[1] for row in read_prompts(tmp_path / "a.xlsx")]


@pytest.mark.parametrize("column", ["id", "motion", "seed", "negative_prompt"])
def test_formula_in_a_used_column_is_refused(tmp_path, caplog, column):
    with pytest.raises(UserError, match=rf"a\.xlsx, row 1 .*`{column}`"):
        read(tmp_path, ["prompt", column], ["a dog", "=A2"])
    assert "B2" in caplog.text


def test_row_with_a_formula_as_its_prompt_is_not_skipped(tmp_path):
    with pytest.raises(UserError, match=r"a\.xlsx, row 2 .*`prompt`"):
        read(tmp_path, ["id", "prompt"], [1, "a dog"], [2, '=B2&" runs"'])


@pytest.mark.parametrize(
    "rows",
    [
        [["prompt", "length"], ["a dog", "=LEN(A2)"]],
        [["prompt"], ["a dog", None, "=LEN(A2)"]],
        [["prompt"], ["a dog"], [], [None, "=COUNTA(A1:A2)"]],
        [["a dog", "=LEN(A1)"]],
        [["=TODAY()"], ["id", "prompt"], [1, "a dog"]],
    ],
)
def test_other_formulas_change_no_prompt(tmp_path, rows):
    assert read(tmp_path, *rows) == ["a dog"]
