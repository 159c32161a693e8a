"""No evaluation command destroys other results or its own input."""

import pytest

from helpers.in_process import run

COMMANDS = [
    "synthetic --trained 1 --held-out 0 --videos input.json",
    "sensitivity --words input.json",
    "vbench import input.json",
]


@pytest.mark.parametrize("command", COMMANDS)
def test_an_input_is_refused_as_output(tmp_path, command):
    (tmp_path / "input.json").write_text("{}", "utf-8")
    done = run(tmp_path, "evaluate", *command.split(), "--out", "input.json")
    assert (done.returncode, "is an input" in done.stderr) == (2, True)
    assert (tmp_path / "input.json").read_text("utf-8") == "{}"


def test_only_different_scores_are_set_aside(tmp_path):
    command = ("evaluate", "sensitivity", "--groups", 2, "--out", "a.json")
    for _ in range(2):
        assert run(tmp_path, *command).returncode == 0
    assert not (tmp_path / ".changed").exists()
    first = (tmp_path / "a.json").read_bytes()
    assert run(tmp_path, *command, "--seed", 1).returncode == 0
    assert (tmp_path / ".changed/1/a.json").read_bytes() == first
