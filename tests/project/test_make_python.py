"""`make` selects a Python and installs into `.venv`. Shell scripts stand in for interpreters."""

import os
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from helpers.program import ROOT
from helpers.systems import needs_posix

pytestmark = needs_posix("make")

STAND_IN = """#!/bin/sh
[ "$1" = -I ] && shift
case "$*" in
    *version_info*) echo VERSION ;;
    *purelib*) echo .venv ;;
    "-m venv .venv")
        mkdir -p .venv/bin
        [ -e .venv/bin/python ] || cp "$0" .venv/bin/python
        touch .venv/bin/activate ;;
    *) echo "VERSION ran $*" ;;
esac
"""


@pytest.fixture(autouse=True)
def clone(tmp_path, monkeypatch):
    """Enter a clone whose `bin` folder has the basic tools, but no Python."""
    folder = tmp_path / "my clone"
    for name in ("bin", "scripts"):
        (folder / name).mkdir(parents=True)
    for name in ("Makefile", "pyproject.toml", "constraints.txt", "scripts/python.sh"):
        shutil.copy(ROOT / name, folder / name)
    for name in ("bash", "cp", "make", "mkdir", "rm", "touch"):
        (folder / "bin" / name).symlink_to(shutil.which(name))
    monkeypatch.chdir(folder)


def add_python(path, version):
    """Without a version, the program fails, like a pyenv shim of an inactive version."""
    file = Path(path)
    file.parent.mkdir(parents=True, exist_ok=True)
    text = STAND_IN.replace("VERSION", version) if version else "#!/bin/sh\nexit 127\n"
    file.write_text(text, "utf-8")
    file.chmod(0o755)


def make(*words, stderr=subprocess.PIPE, **variables):
    env = {"PATH": str(Path("bin").absolute()), "HOME": str(Path.cwd()), **variables}
    command = ["make", "--silent", "--jobs=2", *words]
    return subprocess.run(command, env=env, stdout=subprocess.PIPE, stderr=stderr, text=True)


def assert_refused(done, *parts):
    (message,) = (line for line in done.stderr.splitlines() if not line.startswith("make: "))
    assert all(part in message for part in parts), message
    assert (done.returncode, done.stdout) == (2, "")


@pytest.mark.parametrize(
    ("installed", "expected"),
    [
        ({"3": "3.14", "3.11": "3.11"}, "3.14"),
        ({"3": "3.9", "3.11": "3.11", "3.12": "3.12"}, "3.11"),
        ({"3": "3.10", "3.11": None, "3.13": "3.13", "3.15": "3.15"}, "3.13"),
        ({"3": "3.15", "3.14": "3.14"}, "3.14"),
        ({"3": "3.15"}, "3.15"),
        ({"3": "3.10", "3.16": "3.16"}, "3.16"),
    ],
)
def test_python_that_the_pins_support_is_preferred(installed, expected):
    for suffix, version in installed.items():
        add_python(f"bin/python{suffix}", version)
    assert f"{expected} ran -m demo_t2v generate" in make("demo").stdout


@pytest.mark.parametrize("python", ["other", "other -I", "{}/other", "'{}/other'", "~/bin/other"])
@pytest.mark.parametrize("from_environment", [False, True])
def test_python_variable_selects_the_interpreter(python, from_environment):
    add_python("bin/python3", "3.11")
    add_python("bin/other", "3.12")
    python = python.format(Path("bin").absolute())
    done = make("demo", PYTHON=python) if from_environment else make("demo", f"PYTHON={python}")
    assert "3.12 ran -m demo_t2v" in done.stdout


@pytest.mark.parametrize(
    ("python", "message"),
    [
        ("", "https://www.python.org/downloads/"),
        ("python3", "PYTHON=python3 is Python 3.10"),
        ("python2", "PYTHON=python2 is Python 2.7"),
        ("missing", "PYTHON=missing was not found"),
        ("it's missing", "PYTHON=it's missing was not found"),
    ],
)
def test_nothing_is_created_without_a_usable_python(python, message):
    add_python("bin/python3", "3.10")
    add_python("bin/python2", "2.7")
    assert_refused(make("demo", "test", f"PYTHON={python}"), message, "3.11 or newer")
    assert not Path(".venv").exists()


@pytest.mark.parametrize("marker", ["bin/activate", "conda-meta"])
def test_working_environment_is_reused(marker):
    add_python(".venv/bin/python", "3.12")
    Path(".venv", marker).touch()
    add_python("bin/python3", "3.10")
    assert "3.12 ran -m pip install" in make("demo").stdout
    add_python("bin/usable", "3.13")
    for python in ("python3", "missing", "usable"):
        done = make("demo", f"PYTHON={python}")
        assert done.stdout.startswith("3.12 ran -m demo_t2v")
        assert f"PYTHON={python} is ignored" in done.stderr
        assert ("elsewhere" in done.stderr) == (python == "usable")
    assert "ignored" not in make("demo", "PYTHON=.venv/bin/python").stderr


@pytest.mark.parametrize("is_uninstalled", [False, True])
def test_unusable_environment_is_deleted_only_by_make_clean(is_uninstalled):
    add_python("bin/python3", "3.11")
    add_python(".venv/bin/old", "3.10")
    Path(".venv/bin/python").symlink_to("missing" if is_uninstalled else "old")
    Path(".venv/bin/activate").touch()
    problem = "does not run" if is_uninstalled else "has Python 3.10"
    assert_refused(make("demo"), problem, "elsewhere, and try again")
    assert sorted(os.listdir(".venv/bin")) == ["activate", "old", "python"]
    make("clean")
    assert "3.11 ran -m demo_t2v" in make("demo").stdout


def test_incomplete_environment_does_not_keep_its_old_python():
    add_python("bin/python3", "3.11")
    add_python(".venv/bin/python", "3.10")
    assert "3.11 ran -m demo_t2v" in make("demo").stdout


def test_clean_and_demo_work_in_one_command():
    add_python("bin/python3", "3.11")
    make("demo")
    done = make("--jobs=1", "clean", "demo")
    assert "3.11 ran -m pip install" in done.stdout
    assert done.returncode == 0


@pytest.mark.parametrize(("version", "is_pinned"), [("3.14", True), ("3.15", False)])
def test_newer_python_gets_neither_pins_nor_ray(version, is_pinned):
    add_python("bin/python3", version)
    output = make("demo").stdout
    assert ("--constraint constraints.txt" in output) == is_pinned
    assert output.count("without pins") == (not is_pinned)
    assert ("torchvision==" in make(".venv/.references").stdout) == is_pinned

    def select(lines):
        markers = {line: Requirement(line).marker for line in lines}
        system = {"python_version": version}
        return "".join(line for line, each in markers.items() if not each or each.evaluate(system))

    project = tomllib.loads(Path("pyproject.toml").read_text("utf-8"))["project"]
    assert ("ray[" in select(project["optional-dependencies"]["dev"])) == is_pinned
    lines = (ROOT / "requirements.txt").read_text("utf-8").splitlines()
    assert ("3.14-or-older" in select(line for line in lines if " @ " in line)) != is_pinned


def test_installation_is_quiet_only_outside_a_terminal():
    add_python("bin/python3", "3.11")
    assert "pip install --quiet" in make("demo").stdout
    screen, terminal = os.openpty()
    output = make("web", stderr=terminal).stdout
    os.close(screen)
    os.close(terminal)
    assert "pip install" in output
    assert "--quiet" not in output
