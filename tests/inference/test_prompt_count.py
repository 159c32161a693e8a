"""A request for too many videos is refused before the prompts are converted."""

import json

import pytest
import yaml

from demo_t2v.core.errors import UserError
from demo_t2v.core.limits import MAX_VIDEOS
from demo_t2v.data.tables import TableRow
from demo_t2v.inference.prompt_files import read_prompts

LIMIT = 10
REPEAT = MAX_VIDEOS // LIMIT
WRITERS = {
    "list.json": json.dumps,
    "wrapped.json": lambda prompts: json.dumps({"prompts": prompts}, indent=2),
    "columns.json": lambda prompts: json.dumps({"prompt": prompts, "motion": prompts}),
    "list.yaml": yaml.safe_dump,
    "list.txt": lambda prompts: "# Animals\n" + "\n\n".join(prompts),
    "table.csv": lambda prompts: "prompt\n# Animals\n" + "\n\n".join(prompts),
    "rows.jsonl": lambda prompts: "\n".join(json.dumps({"prompt": text}) for text in prompts),
}


def write(file, count):
    prompts = [f"a dog jumps {number} times" for number in range(count)]
    if file.suffix == ".parquet":
        parquet = pytest.importorskip("pyarrow.parquet")
        parquet.write_table(pytest.importorskip("pyarrow").table({"prompt": prompts}), file)
    else:
        file.write_text(WRITERS[file.name](prompts), "utf-8")
    return prompts


@pytest.mark.parametrize("name", [*WRITERS, "table.parquet"])
def test_rows_are_counted_first_or_read_only_up_to_the_limit(tmp_path, monkeypatch, name):
    prompts = write(file := tmp_path / name, LIMIT)
    assert [row[1] for row in read_prompts(file, REPEAT)] == prompts
    write(file, 50 * LIMIT)
    assert len(read_prompts(file)) == 50 * LIMIT
    read, cells = [], TableRow.cells.fget
    monkeypatch.setattr(TableRow, "cells", property(lambda row: read.append(row) or cells(row)))
    with pytest.raises(UserError, match=r"limit of 1,000,000 videos.*lower --repeat"):
        read_prompts(file, REPEAT)
    is_streamed = file.suffix in (".csv", ".jsonl")
    assert len(read) <= 1 + is_streamed * (LIMIT + 1)  # one call finds the shape of the JSON
