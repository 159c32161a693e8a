"""Tables in a narrow terminal."""

from collections import Counter

import pytest
from rich.console import Group
from rich.table import Table

from demo_t2v.cli.tables import print_tables
from helpers.in_process import run


def count_characters(text):
    return Counter(filter(str.isalnum, text))


@pytest.mark.parametrize("wrap", [lambda table: table, Group], ids=["table", "group"])
@pytest.mark.parametrize("width", [30, 40, 60])
def test_narrow_table_prints_every_character(monkeypatch, capsys, width, wrap):
    monkeypatch.setenv("COLUMNS", str(width))
    heads = ["model", "pairs", "videos", "motion", "content", "background", "both"]
    cells = ["runs/checkpoint-4000", "held-out", "324", "100.0%", "0.001234", "98.8%", "97.5%"]
    table = Table(*heads)
    table.add_row(*cells)
    print_tables(wrap(table))
    output = capsys.readouterr().out
    assert count_characters(output) == count_characters("".join(heads + cells))
    assert max(map(len, output.splitlines())) <= width


def test_info_truncates_nothing_in_a_narrow_terminal(monkeypatch, tmp_path, flat_folder):
    monkeypatch.setenv("COLUMNS", "40")
    output = run(tmp_path, "info", "--model", flat_folder).stdout
    assert "Estimated peak memory" in output
    assert "\N{HORIZONTAL ELLIPSIS}" not in output
