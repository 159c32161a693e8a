"""Quoting and splitting for POSIX shells and for `cmd.exe`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from demo_t2v.core import shell
from demo_t2v.core.shell import expand_arguments, join_command, split_command

WORDS = [
    "a dog runs",
    "it's",
    'a "big" dog & a cat',
    "",
    r"C:\my runs\final" + "\\",
    "50% of %PATH% is $HOME",
    "peft>=0.20",
    "a,b;c^d|(e)",
    "größe 猫",
]


@pytest.fixture
def cmd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shell, "_USES_CMD", True)


def test_the_shell_of_this_system_passes_every_argument_unchanged(tmp_path: Path) -> None:
    (tmp_path / "echo.py").write_text("import json, sys; print(json.dumps(sys.argv[1:]))")
    line = join_command([sys.executable, "echo.py", *WORDS])
    assert json.loads(subprocess.check_output(line, shell=True, cwd=tmp_path)) == WORDS


@pytest.mark.usefixtures("cmd")
@pytest.mark.parametrize(
    ("word", "quoted"),
    [
        (r"runs\dog/final", r"runs\dog/final"),
        ("a dog's toy", '"a dog\'s toy"'),
        ("peft>=0.20", '"peft>=0.20"'),
        ('say "hi"', '"say ""hi"""'),
        ("my runs\\", '"my runs\\\\"'),
        ("a %PATH%", '"a "%"PATH%"'),
        ("two\nlines", '"two lines"'),
    ],
)
def test_quoting_for_cmd(word: str, quoted: str) -> None:
    assert join_command([word]) == quoted


@pytest.mark.usefixtures("cmd")
@pytest.mark.parametrize(
    ("line", "words"),
    [
        (r"--out C:\new\videos", ["--out", r"C:\new\videos"]),
        (r'--lora "D:\my files\a.safetensors"', ["--lora", r"D:\my files\a.safetensors"]),
        (r"-o C:\O'Brien --image C:\O'Neil", ["-o", r"C:\O'Brien", "--image", r"C:\O'Neil"]),
        ("--motion '0: it walks' out=\"a b\"", ["--motion", "0: it walks", "out=a b"]),
        ('"" "say ""hi"""', ["", 'say "hi"']),
    ],
)
def test_typed_windows_paths_keep_their_backslashes(line: str, words: list[str]) -> None:
    assert split_command(line) == words


@pytest.mark.usefixtures("cmd")
@pytest.mark.parametrize("line", ['--motion "it walks', "--motion 'it walks"])
def test_unclosed_quote_is_rejected(line: str) -> None:
    with pytest.raises(ValueError, match="No closing quotation"):
        split_command(line)


@pytest.mark.usefixtures("cmd")
def test_only_wildcards_and_home_are_expanded(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("b.json", "a.json", "c[1].txt"):
        (tmp_path / name).touch()
    kept = ["a $PATH sign, 100%% %PATH%", "is it a dog?", "[ab].json", "~ a dog"]
    expanded = expand_arguments(["*.json", "c[1].*", "~", *kept])
    assert expanded == ["a.json", "b.json", "c[1].txt", str(Path.home()), *kept]
