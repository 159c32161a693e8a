"""Tests for escaping control characters in messages and for limiting repeated warnings."""

import logging
import subprocess
from io import BytesIO, TextIOWrapper
from pathlib import Path

import pytest
from rich.table import Table

from demo_t2v.cli.progress import progress_bar
from demo_t2v.cli.repeated_warnings import limit_repeated_warnings
from demo_t2v.cli.tables import print_tables
from demo_t2v.core.messages import escape_control_characters, inform, quote_value, warn_once
from demo_t2v.inference.prompt_files import read_prompts
from helpers import in_process
from helpers.program import ENVIRONMENT, PYTHON, assert_one_line
from helpers.systems import needs_posix

ESCAPED = (
    ("\x1b[2J\x07", r"\x1b[2J\x07"),
    ("a\rb\x9b31m\x7f", r"a\rb\x9b31m\x7f"),
    ("exe.\u202egpj", r"exe.\u202egpj"),
    ("\u2066a\u2069\u200f", r"\u2066a\u2069\u200f"),
    ("\ud800", r"\ud800"),
)
UNCHANGED = (
    "\u0645\u06cc\u200c\u0631\u0648\u0645",  # Persian, with a non-joiner
    "\u05e9\u05dc\u05d5\u05dd \u5317\u4eac \u0928\u092e\u0938\u094d\u0924\u0947 na\u00efve",
    "\U0001f469\u200d\U0001f680 \u2764\ufe0f \U0001f3f4\U000e0067\U000e0062\U000e007f",
    "C:\\new\ttab\nline",
)


def test_printable() -> None:
    for text, shown in ESCAPED:
        assert escape_control_characters(text) == shown
    for text in UNCHANGED:
        assert escape_control_characters(text) == text


def test_quoted() -> None:
    """Like `repr`, but non-ASCII text and paths stay readable."""
    assert quote_value("it's") == '"it\'s"'
    assert quote_value("a\u202e\n\t\\b") == r"'a\u202e\n\t\b'"
    assert quote_value("\U0001f469\u200d\U0001f680\u3000") == "'\U0001f469\u200d\U0001f680\u3000'"
    assert quote_value([1, "a"]) == "[1, 'a']"


def test_tables_escape_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    table = Table("name")
    table.add_row("a\u202eb \u5317")
    print_tables(table)
    assert "a\\u202eb \u5317" in capsys.readouterr().out


@pytest.mark.parametrize(
    "words", [["info", "--model", "\x1b[2J"], ["info", "--\x1b[2J"], ["info", "\x1b[2J"]]
)
def test_errors_escape_control_characters(tmp_path: Path, words: list[str]) -> None:
    assert_one_line(in_process.run(tmp_path, *words), 2, r"\x1b[2J")


def test_repeated_warnings_are_summarized(capsys: pytest.CaptureFixture[str]) -> None:
    log = logging.getLogger("some.package")
    log.propagate = False  # bypass pytest's root handlers
    with limit_repeated_warnings():
        for number in range(1, 12):
            log.warning("row %d is corrupt", number)
        for _ in range(2):
            log.warning("another")
        for _ in range(4):
            log.warning("left out", extra={"each": True})
    assert capsys.readouterr().err.splitlines() == [
        *(f"row {number} is corrupt" for number in (1, 2, 3)),
        "another",
        *["left out"] * 4,
        "Suppressed 8 similar warnings. The last was: row 11 is corrupt",
    ]


@needs_posix("terminal escape sequences")
def test_warning_is_printed_above_the_progress_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = TextIOWrapper(BytesIO(), "utf-8", write_through=True)
    monkeypatch.setattr(terminal, "isatty", lambda: True, raising=False)
    monkeypatch.setattr("sys.stderr", terminal)
    monkeypatch.setenv("TERM", "xterm")
    log = logging.getLogger("another.package")
    log.propagate = False
    with limit_repeated_warnings(), progress_bar("steps", 3) as progress:
        progress.advance(2)
        log.warning("a row is corrupt")
        progress.advance()
        assert progress.bar.finished
    written = terminal.buffer.getvalue().decode()  # type: ignore[attr-defined]
    assert "\r\x1b[2Ka row is corrupt\n" in written  # after an erased line


def test_warnings_escape_control_characters(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "a.csv"
    file.write_text("id,prompt,\x1b[2J\x1b]0;title\x07red\n1,a frog,2\n")
    logging.getLogger("demo_t2v").propagate = False
    with limit_repeated_warnings():
        read_prompts(file)
    logging.getLogger("demo_t2v").propagate = True
    line = f"{file}: Ignoring unused columns: `\\x1b[2J\\x1b]0;title\\x07red`\n"
    assert capsys.readouterr().err == line


def test_missing_torchvision_is_silent(tmp_path: Path) -> None:
    """The Pillow fallback in transformers works, so it should not print a warning."""
    code = """if True:
        import sys
        from demo_t2v.core.messages import silence_library_logs
        sys.modules["torchvision"] = None
        silence_library_logs()
        from transformers import CLIPImageProcessor
        assert CLIPImageProcessor"""
    done = subprocess.run(
        [PYTHON, "-c", code], cwd=tmp_path, env=ENVIRONMENT, capture_output=True, text=True
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_unrelated_warnings_do_not_hide_each_other(capsys, monkeypatch) -> None:
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    with limit_repeated_warnings():
        for row in range(5):
            warn_once(f"Row {row} of the unrelated table is empty.")
        warn_once("An unrelated problem.")
    lines = capsys.readouterr().err.splitlines()
    assert lines[3] == "An unrelated problem."
    assert lines[4].startswith("Suppressed 2 similar warnings.")


@pytest.mark.parametrize(
    ("level", "rank", "any_rank", "is_shown"),
    [
        (logging.WARNING, "0", False, True),
        (logging.ERROR, "0", False, False),
        (logging.WARNING, "1", False, False),
        (logging.WARNING, "1", True, True),
    ],
)
def test_information_is_printed_where_warnings_are(
    level, rank, any_rank, is_shown, monkeypatch, capsys
):
    monkeypatch.setenv("RANK", rank)
    log = logging.Logger("without a handler", level)
    with limit_repeated_warnings():
        for _ in range(2):
            inform("100% done", log, any_rank=any_rank)
    assert capsys.readouterr().err == "100% done\n" * is_shown
