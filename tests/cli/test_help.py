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
    assert not re.search(r"\bx[<>]|\d{7}", text)  # ranges are written in words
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
    common, *_ = filter(None, groups.values())
    assert {"--model", "--motion-prompt", "--out", "--seed", "--steps"} <= common.keys()
    without_default = {name for name, entry in common.items() if "(default: " not in entry}
    assert without_default == {"--prompts", "--motion"}
    _, second_title, *_ = (title for title, options in groups.items() if options)
    first_screen, _, _ = help_text("generate").partition(f"\n{second_title}:")
    assert len(first_screen.splitlines()) <= 40


def test_generate_lists_every_option_in_exactly_one_group() -> None:
    groups = option_groups("generate")
    listed = [name for options in groups.values() for name in options]
    assert len(listed) == len(set(listed))
    assert set(map(get_flag, get_inference_options())) <= set(listed)
    assert max(map(len, groups.values())) <= 12
    assert any({"--max-memory", "--offload"} <= options.keys() for options in groups.values())


@pytest.mark.parametrize(
    ("name", "flag", "shown", "absent"),
    [
        ("generate", "--model", f"default: tiny.* {InferenceConfig().model}", None),
        # These commands do not choose a model for each prompt.
        ("info", "--model", "default: tiny", "prompts"),
        ("evaluate disentanglement", "--model", "default: tiny", "prompts"),
        ("evaluate protocol", "--model", "default: tiny", "prompts"),
        # A benchmark replaces the usual default.
        *(
            ("evaluate protocol", flag, r"\(default:[^)]* benchmark", r"\(default.*\(default")
            for flag in ("--repeats", "--fps", "--frames", "--resolution")
        ),
        ("evaluate videos", "--fps", "maximum: 1000", "minimum"),
        ("learn-motion", "--steps", r"minimum: 1\b", "maximum"),
        ("web", "--port", "0 to 65535", None),
    ],
)
def test_an_option_shows_its_real_default_and_range(
    name: str, flag: str, shown: str, absent: str | None
) -> None:
    (entry,) = (rows[flag] for rows in option_groups(name).values() if flag in rows)
    assert re.search(shown, entry)
    assert absent is None or not re.search(absent, entry)


def test_commands_with_few_options_have_one_group() -> None:
    assert sum(map(bool, option_groups("info").values())) == 1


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
