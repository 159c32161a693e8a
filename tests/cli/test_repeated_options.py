"""An option that takes one model or one input refuses a second one."""

import shlex
import subprocess

import pytest

from demo_t2v.cli import LazyCommands
from demo_t2v.cli.flag_names import normalize_flag
from demo_t2v.cli.repeated_options import describe_repeated_input
from helpers import in_process
from helpers.program import ROOT
from helpers.systems import needs_posix


@pytest.mark.parametrize(
    ("command", "flag", "again"),
    [
        ("generate car", "--model", "--pretrained"),
        ("generate", "--prompts", "--csv_path"),
        ("generate", "--prompt", "--prompt"),
        ("compare", "--real", "--real"),
        ("grid", "--config", "--cfg"),
        ("explain car", "--against", "--against"),
        ("info", "--lora", "--lora"),
        ("web", "--transformer", "--transformer"),
        ("card model", "--scores", "--scores"),
        ("train", "--clips", "--clips"),
        ("learn-motion clip", "--model", "--model"),
        ("evaluate videos folder", "--clip", "--clip"),
        ("evaluate sprites.yaml", "--model", "--model"),
        ("data shards", "--captions", "--csv"),
        ("convert a b", "--base", "--base"),
    ],
)
def test_second_input_is_refused(tmp_path, command, flag, again):
    words = (*command.split(), flag, "first", f"{again}=second")
    in_process.assert_refused(tmp_path, f"one {flag}, but got 'first' and 'second'", *words)


@pytest.mark.parametrize(
    "line",
    [
        "--model a --model=a/",
        "--lora a --lora b",
        "--out a -o b --steps 1 --steps 2",
        "--model a --negative --model b",
        "--model a -- --model b",
        "--model a --model",
    ],
)
def test_other_repetitions_are_left_to_the_parser(line):
    assert describe_repeated_input(LazyCommands()["generate"], line.split()) == ""


@needs_posix("make")
@pytest.mark.parametrize(
    ("args", "model", "prompts"),
    [
        ("--steps 1", "models/demo", "prompts/published.txt"),
        ("--model mine", "mine", "prompts/published.txt"),
        ("--prompts=mine.txt --pretrained mine", "mine", "mine.txt"),
    ],
)
def test_args_of_the_makefile_override_its_inputs(tmp_path, args, model, prompts):
    make = ("make", "--dry-run", "official", f"VENV={tmp_path}/venv", f"ARGS={args}")
    done = subprocess.run(make, cwd=ROOT, capture_output=True, text=True, check=True)
    words = shlex.split(done.stdout.replace("\\\n", "").rpartition("demo_t2v generate")[2])
    command = LazyCommands()["generate"]
    assert describe_repeated_input(command, words) == ""
    context = command.make_context("generate", words, token_normalize_func=normalize_flag)
    assert (context.params["model"], context.params["prompts"]) == (model, prompts)
