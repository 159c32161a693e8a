"""`--flag=~/x`, which shells do not expand, for every option of every command."""

import re
from pathlib import Path
from typing import get_type_hints

import pytest

from demo_t2v.cli import LazyCommands
from helpers.in_process import run

TEXT_FLAGS = {
    "--vary",
    *("--prompt", "--negative", "--motion", "--motion-prompt", "--content", "--against", "--data"),
    *("--name", "--caption-column", "--path-column", "--variant", "--speed", "--max-memory"),
    *("--device", "--host", "--auth", "--root-path", "--repo", "--base-model", "--license"),
    *("--quote", "--vbench-version", "--caption", "--time-columns"),
}
"""All other options that accept a string, apart from choices and intervals, must be paths."""


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    folder = tmp_path / "my home"
    folder.mkdir()
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(folder))
    return folder


@pytest.fixture
def parse(tmp_path, monkeypatch):
    """Return a function that runs the CLI up to a command, and returns the parsed values."""

    def parse(command, *words):
        values = {}
        monkeypatch.setattr(type(command), "invoke", lambda _, ctx: values.update(ctx.params))
        done = run(tmp_path, *words)
        assert done.returncode == 0, done.stderr
        return {k: v[-1] if v and isinstance(v, list | tuple) else v for k, v in values.items()}

    return parse


def iter_commands(command, *names):
    if not hasattr(command, "commands"):
        yield command, names
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from iter_commands(subcommand, *names, name)


@pytest.mark.parametrize("name", LazyCommands.names)
def test_only_path_options_refer_to_the_home_folder(name, home, parse):
    checked = 0
    for command, names in iter_commands(LazyCommands()[name], name):
        # From Python 3.14 on, Typer's wrapper lacks annotations that were assigned at run time.
        types = get_type_hints(command.callback.__wrapped__)
        words, options = [], []
        for option in command.params:
            flag = option.opts[0]
            is_choice = re.fullmatch(r"[^A-Z]+|LOW-HIGH", option.metavar or "")
            if not flag.startswith("--"):
                words += ["1"] if option.required else []
            elif re.search(r"\b(str|Path)\b", str(types[option.name])) and not is_choice:
                words.append(f"{flag}=~/x")
                options.append(option)
            elif option.required:
                words.append(f"{flag}=1")
        values = parse(command, *names, *words)
        for option in options:
            expected = Path("~/x") if option.opts[0] in TEXT_FLAGS else home / "x"
            assert Path(values[option.name]) == expected, (names, option.opts)
            checked += 1
    assert checked


def test_aliases_behave_like_their_flags_and_prompts_stay_text(home, parse):
    words = ("~/x", "--negative_prompt=~", "--output-dir=~", "--cfg=~/a.yaml")
    values = parse(LazyCommands()["generate"], "generate", *words)
    assert (values["words"], values["negative"]) == ("~/x", "~")
    assert (Path(values["out"]), Path(values["config"])) == (home, home / "a.yaml")


def test_grid_reads_prompt_files_from_the_home_folder(home, parse):
    (home / "a.txt").touch()
    values = parse(LazyCommands()["grid"], "grid", "--content=~/a.txt", "--motion=~/a.txt")
    assert [Path(v) for v in values.values() if "a.txt" in str(v)] == [home / "a.txt"] * 2
