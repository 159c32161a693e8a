"""Options, `help` and `quit` in interactive mode."""

import io
import os

import pytest
import typer

from demo_t2v.cli import app, prompt_loop
from demo_t2v.config import InferenceConfig
from helpers.systems import needs_posix


@pytest.mark.parametrize(
    ("option", "clear"),
    [
        ('--motion-prompt "it dances"', "motion-prompt=null"),
        ("--motion 0:walks --motion 8:jumps", "motion=null"),
        ("--lora one --lora two", "lora=null"),
        ("--model toys", "model=null"),
        ("--steps 3", "steps=null"),
        ("--motion-strength 0", "--motion-strength 1"),
    ],
)
@pytest.mark.parametrize("prompt", ["", "a dog"])
def test_option_is_cleared_as_help_describes(option, clear, prompt, monkeypatch, capsys):
    calls = []
    monkeypatch.setattr(
        prompt_loop,
        "generate_videos",
        lambda config, _, label, **__: calls.append((config.model_dump(), label)),
    )
    monkeypatch.setattr("sys.stdin", io.StringIO(f"help\na dog\n{option}\n{prompt} {clear}\n"))
    context = typer.main.get_command(app).commands["generate"].make_context("generate", [])
    with pytest.raises(typer.Exit):
        prompt_loop.run_interactive(context, InferenceConfig(), overwrite=False)
    assert clear in capsys.readouterr().out
    before, changed, cleared = calls
    assert cleared == before != changed


@pytest.mark.parametrize(
    ("line", "key", "label"),
    [
        ("model=null", "model", "model-None"),
        ("pretrained=None", "model", "model-None"),
        ("fps=null", "fps", "fps-None"),
        ("out=null", "out", ""),
    ],
)
def test_null_unsets_an_option_of_the_command(line, key, label, monkeypatch):
    calls = []
    monkeypatch.setattr(
        prompt_loop,
        "generate_videos",
        lambda config, _, label, **__: calls.append((config.model_dump(exclude_unset=True), label)),
    )
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{line}\na dog\n"))
    context = typer.main.get_command(app).commands["generate"].make_context("generate", [])
    options = {"model": "toys", "fps": 4, "out": "videos", "num_frames": 2}
    with pytest.raises(typer.Exit):
        prompt_loop.run_interactive(context, InferenceConfig(**options), overwrite=False)
    del options[key]
    assert calls == [(options | {"prompt": "a dog"}, label)]


@pytest.mark.parametrize("line", ["help", "info", "demo-t2v info", "`demo-t2v info --model toys`"])
def test_help_fits_the_terminal_and_answers_info(line, monkeypatch, capsys):
    prompts = []
    monkeypatch.setattr(prompt_loop, "_generate", lambda config, *_: prompts.append(config.prompt))
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{line}\ninfo desk\n"))
    context = typer.main.get_command(app).commands["generate"].make_context("generate", [])
    with pytest.raises(typer.Exit):
        prompt_loop.run_interactive(context, InferenceConfig(), overwrite=False)
    output = capsys.readouterr().out
    assert "run `demo-t2v info`" in output
    assert max(map(len, output.splitlines())) < 80
    assert prompts == ["info desk"]


@pytest.fixture
def enter_lines(monkeypatch):
    """A function that enters lines in interactive mode and returns the config of each video."""

    def enter(lines, flags=()):
        configs = []
        monkeypatch.setattr(
            prompt_loop, "generate_videos", lambda config, *_, **__: configs.append(config)
        )
        monkeypatch.setattr("sys.stdin", io.StringIO("\n".join(lines)))
        context = (
            typer.main.get_command(app).commands["generate"].make_context("generate", [*flags])
        )
        with pytest.raises(typer.Exit) as end:
            prompt_loop.run_interactive(context, InferenceConfig(), overwrite=False)
        assert end.value.exit_code == 0
        return configs

    return enter


@pytest.mark.parametrize("command", ["quit", "Exit()", "/quit"])
def test_quit_ends_interactive_mode(enter_lines, command):
    configs = enter_lines(["exit sign", command, "a cat"])
    assert [config.prompt for config in configs] == ["exit sign"]


@pytest.mark.parametrize(("flags", "first"), [(["--seed", "-1"], "a dog"), ([], "a dog --seed -1")])
def test_random_seed_is_resampled_for_each_line_until_a_seed_is_set(enter_lines, flags, first):
    configs = enter_lines([first, "a dog", "--steps 3", "--seed 0", "a cat"], flags)
    seeds = [config.seed for config in configs]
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
def test_only_a_final_empty_line_quits(typed, expected, monkeypatch):
    prompts = []
    monkeypatch.setattr(prompt_loop, "_generate", lambda config, *_: prompts.append(config.prompt))
    context = typer.main.get_command(app).commands["generate"].make_context("generate", [])
    keyboard, end = os.openpty()
    with os.fdopen(keyboard, "r+b", 0) as keys, os.fdopen(end, encoding="utf-8") as terminal:
        monkeypatch.setattr("sys.stdin", terminal)
        keys.write(typed.encode())
        echo = b""
        while echo.count(b"\n") < typed.count("\n"):  # the terminal receives keys asynchronously
            echo += keys.read(100)
        with pytest.raises(typer.Exit):
            prompt_loop.run_interactive(context, InferenceConfig(), overwrite=False)
    assert prompts == expected


def test_an_empty_line_ends_piped_input(enter_lines):
    assert [config.prompt for config in enter_lines(["one", "", "two"])] == ["one"]
