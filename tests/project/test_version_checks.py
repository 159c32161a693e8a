"""The scripts that test other dependency versions report failures."""

import sys
from pathlib import Path

import pytest

import newest_versions
import version_checks


def test_failed_command_is_reported(tmp_path, capsys):
    command = [sys.executable, "-c", "raise SystemExit('cannot read')"]
    assert not version_checks.check("evaluation", command, tmp_path)
    assert not version_checks.check_web_ui(command, tmp_path)
    lines = capsys.readouterr().out.splitlines()
    assert lines == ["evaluation: exit code 1. cannot read", "web UI: exit code 1. cannot read"]


def test_web_ui_may_warn_before_it_starts(tmp_path):
    code = "print('a warning'); print('http://127.0.0.1:7860')"
    assert version_checks.check_web_ui([sys.executable, "-c", code], tmp_path)


def test_missing_interpreter_is_refused(tmp_path, capsys):
    with pytest.raises(SystemExit, match="2"):
        newest_versions.main([str(tmp_path), "--python", "python0.1"])
    assert "python0.1 was not found" in capsys.readouterr().err


def test_environment_of_another_python_is_refused(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(newest_versions, "create_environment", lambda *_: Path("Python 3.0"))
    monkeypatch.setattr("subprocess.check_output", lambda command, **_: str(command[0]))
    with pytest.raises(SystemExit, match="2"):
        newest_versions.main([str(tmp_path)])
    assert "is an environment of Python 3.0. Pass a new folder." in capsys.readouterr().err


def test_unusable_folder_is_reported(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(SystemExit, match="Could not create an environment in"):
        newest_versions.main([str(tmp_path / "file")])
