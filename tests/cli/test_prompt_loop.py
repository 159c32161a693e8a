"""Options, `help` and `quit` in interactive mode."""

import io
import os
from pathlib import Path

import pytest
import typer

from demo_t2v.cli import app, prompt_loop
from demo_t2v.config import InferenceConfig
from demo_t2v.inference.outputs import read_manifest
from helpers import loras
from helpers.systems import link_or_copy, needs_posix

QUICK = {"model": "model", "num_inference_steps": 1, "num_frames": 2, "height": 32, "width": 32}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("interactive")
    loras.make_pipeline().save_pretrained(folder / "model")
    loras.make_adapted().save_lora_weights(folder / "lora")
    return folder


@pytest.fixture
def enter_lines(tmp_path, models, monkeypatch):
    """A function that enters lines in interactive mode and returns the record of each video."""
    monkeypatch.chdir(tmp_path)
    for name in ("model", "lora"):
        link_or_copy(tmp_path / name, models / name)

    def enter(lines, flags=(), **options):
        stdin = io.StringIO("\n".join(lines)) if isinstance(lines, list) else lines
        monkeypatch.setattr("sys.stdin", stdin)
        root = typer.main.get_command(app)
        parent = root.make_context("demo-t2v", ["generate"])  # the command caches its help flags
        context = root.commands["generate"].make_context("generate", [*flags], parent)
        with pytest.raises(typer.Exit) as end:
            prompt_loop.run_interactive(context, InferenceConfig(**QUICK | options), False)
        assert end.value.exit_code == 0
        return [*read_manifest(Path("outputs")).values()]

    return enter


def list_prompts(records):
    return [record["prompt"] for record in records]


@pytest.mark.parametrize(
    ("option", "clear"),
    [
        ('--motion-prompt "it dances"', "motion-prompt=null"),
        ("--motion 0:walks --motion 1:jumps", "motion=null"),
        ("--lora lora --lora lora", "lora=null"),
        ("--steps 7", "steps=null"),
        ("--motion-strength 0", "--motion-strength 1"),
    ],
)
@pytest.mark.parametrize("prompt", ["", "a dog"])
def test_option_is_cleared_as_help_describes(enter_lines, option, clear, prompt, capsys):
    lines = ["help", "a dog", option, f"{prompt} {clear}"]
    before, changed = enter_lines(lines, num_inference_steps=None)
    assert before["settings"] != changed["settings"]
    output = capsys.readouterr()
    assert clear in output.out
    assert f"Already generated: outputs/{before['file']}" in output.err


@pytest.mark.parametrize(
    ("line", "options", "model"),
    [
        ("model=null", {}, "tiny"),
        pytest.param("pretrained=None", {}, "tiny", marks=pytest.mark.slow),
        ("fps=null", {"fps": 4}, "model"),
        ("out=null", {"out": "videos"}, "model"),
    ],
)
def test_null_unsets_an_option_of_the_command(enter_lines, line, options, model):
    (record,) = enter_lines([line, "a dog"], **options)
    assert (record["model"], record["settings"]["fps"]) == (model, 8)
    assert (record["id"] == "1") == ("out" in options)  # the other options label the file


@pytest.mark.parametrize("line", ["help", "info", "demo-t2v info", "`demo-t2v info --model toys`"])
def test_help_fits_the_terminal_and_answers_info(enter_lines, line, capsys):
    assert list_prompts(enter_lines([line, "info desk"])) == ["info desk"]
    output = capsys.readouterr().out
    assert "`demo-t2v info`" in output
    assert max(map(len, output.splitlines())) < 80


@pytest.mark.parametrize("command", ["quit", "Exit()", "/quit"])
def test_quit_ends_interactive_mode(enter_lines, command):
    assert list_prompts(enter_lines(["exit sign", command, "a cat"])) == ["exit sign"]


@pytest.mark.parametrize(("flags", "first"), [(["--seed", "-1"], "a dog"), ([], "a dog --seed -1")])
def test_random_seed_is_resampled_for_each_line_until_a_seed_is_set(enter_lines, flags, first):
    records = enter_lines([first, "a dog", "--steps 3", "--seed 0", "a cat"], flags)
    seeds = [record["seed"] for record in records]
    assert len(set(seeds[:3])) == 3
    assert seeds[3:] == [0, 0]


@needs_posix("pseudo-terminals")
@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("one\n\ntwo\n \n\nthree\n\n", ["one", "two", "three"]),
        ("\none\n\n\n", ["one"]),
        ("one\n\nquit\n", ["one"]),
        ("one\n\n\x04", ["one"]),
        ("one\n\x04", ["one"]),
    ],
)
def test_only_a_final_empty_line_quits(enter_lines, typed, expected):
    keyboard, end = os.openpty()
    with os.fdopen(keyboard, "r+b", 0) as keys, os.fdopen(end, encoding="utf-8") as terminal:
        keys.write(typed.encode())
        echo = b""
        while echo.count(b"\n") < typed.count("\n"):  # the terminal receives keys asynchronously
            echo += keys.read(100)
        assert list_prompts(enter_lines(terminal)) == expected


def test_an_empty_line_ends_piped_input(enter_lines):
    assert list_prompts(enter_lines(["one", "", "two"])) == ["one"]
