"""`--help` shows every option with its real default, untruncated."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from demo_t2v.cli import app
from demo_t2v.config import InferenceConfig
from demo_t2v.config.inference import get_flag, get_inference_options
from helpers import in_process


def walk(command: Any, *path: str) -> Iterator[tuple[str, Any]]:
    yield " ".join(path), command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from walk(subcommand, *path, name)


COMMANDS = dict(walk(typer.main.get_command(app)))


@pytest.fixture(autouse=True)
def _terminal_width(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


def help_text(name: str) -> str:
    result = in_process.run(Path.cwd(), *name.split(), "--help")
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout


def option_groups(name: str) -> dict[str, dict[str, str]]:
    """Parse a command's help into `{group title: {long flag: entry}}`."""
    groups = {}
    for title, body in re.findall(r"^(\S.*):\n((?:  .*\n)+)", help_text(name), re.MULTILINE):
        entries = [" ".join(entry.split()) for entry in re.split(r"\n(?=  \S)", body)]
        matches = (re.match(r"(?:-\w, )?(--[\w-]+)", entry) for entry in entries)
        groups[title] = {match[1]: match.string for match in matches if match}
    return groups


@pytest.mark.parametrize("name", COMMANDS, ids=lambda name: name or "root")
def test_help_is_complete_at_80_columns(name: str) -> None:
    command, text = COMMANDS[name], help_text(name)
    assert max(map(len, text.splitlines())) <= 80
    assert "\N{HORIZONTAL ELLIPSIS}" not in text
    expected = [command.help or ""]
    for parameter in command.params:
        if not parameter.hidden:
            expected += [(parameter.help or "").removesuffix("."), parameter.metavar or ""]
            if parameter.param_type_name == "option":
                assert {*parameter.opts, *parameter.secondary_opts} <= set(re.split(r"[\s,]", text))
    for subname, subcommand in getattr(command, "commands", {}).items():
        expected.append(f"{subname} " + subcommand.help.partition("\n\n")[0])
    for part in expected:
        assert " ".join(part.split()) in " ".join(text.split())


def test_generate_lists_the_common_options_first() -> None:
    groups = option_groups("generate")
    title, common = next((title, options) for title, options in groups.items() if options)
    assert title == "Common options"
    assert {"--model", "--motion-prompt", "--out", "--seed", "--steps"} <= common.keys()
    without_default = {name for name, entry in common.items() if "(default: " not in entry}
    assert without_default == {"--prompts", "--motion"}
    first_screen, _, _ = help_text("generate").partition("General options:")
    assert len(first_screen.splitlines()) <= 40


def test_generate_lists_every_option_in_exactly_one_group() -> None:
    groups = option_groups("generate")
    listed = [name for options in groups.values() for name in options]
    assert len(listed) == len(set(listed))
    assert set(map(get_flag, get_inference_options())) <= set(listed)
    assert max(map(len, groups.values())) <= 12
    assert "--max-memory" in groups["Performance and memory"]


def test_model_help_names_the_command_line_default() -> None:
    entry = option_groups("generate")["Common options"]["--model"]
    assert re.search("default: tiny.* sprites", entry)
    assert InferenceConfig().model == "sprites"


@pytest.mark.parametrize("name", ["info", "evaluate disentanglement", "evaluate protocol"])
def test_model_help_omits_prompt_routing_where_there_is_none(name: str) -> None:
    (entry,) = (rows["--model"] for rows in option_groups(name).values() if "--model" in rows)
    assert "(default: tiny" in entry
    assert "prompts" not in entry


@pytest.mark.parametrize("flag", ["--repeats", "--fps", "--frames", "--resolution"])
def test_benchmark_help_states_no_default_that_a_benchmark_replaces(flag: str) -> None:
    (entry,) = (rows[flag] for rows in option_groups("evaluate protocol").values() if flag in rows)
    assert entry.count("(default") == 1
    assert "(default: set by the benchmark" in entry


def test_commands_with_few_options_have_one_group() -> None:
    assert [title for title, options in option_groups("info").items() if options] == ["Options"]


@pytest.mark.parametrize("name", ["", "evaluate", "data"])
def test_group_without_arguments_prints_its_help(tmp_path: Path, name: str) -> None:
    result = in_process.run(tmp_path, *name.split())
    assert (result.returncode, result.stdout, result.stderr) == (2, help_text(name), "")


@pytest.mark.parametrize(
    ("command", "current", "former"),
    [
        ("generate", "--motion-token", "--motion-word"),
        ("web", "--motion-token", "--motion-word"),
    ],
)
def test_former_spellings_are_hidden(tmp_path, command, current, former):
    text = in_process.run(tmp_path, command, "--help").stdout
    assert current in text
    assert former not in text


def test_ranges_are_written_in_words() -> None:
    assert option_groups("evaluate videos")["Options"]["--fps"].endswith("(maximum: 1000).")
    assert option_groups("learn-motion")["Options"]["--steps"].endswith("(minimum: 1).")
    assert "0 to 65535" in " ".join(help_text("web").split())
    assert not [name for name in COMMANDS if re.search(r"\bx[<>]|\d{7}", help_text(name))]
