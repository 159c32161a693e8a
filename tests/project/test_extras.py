"""Installation commands in error messages and docs."""

import re
import tomllib
from importlib.metadata import PackageNotFoundError
from pathlib import Path

import pytest
import torch
from packaging.requirements import Requirement

from demo_t2v.core import extras
from demo_t2v.core.extras import get_install_command, get_repository_url
from demo_t2v.core.shell import split_command
from helpers.program import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
TORCH_PIN = f"torch=={torch.__version__.partition('+')[0]}"
BY_NAME = re.compile(r"""\b(install|add|uvx|pipx run)( [^\s`]+)* ['"]?demo-t2v\b(?! @ git\+)""")
"""Matches installing this package by name, which is unsafe: anyone can register it on PyPI."""


def test_a_command_installs_the_packages_of_an_extra() -> None:
    known = PROJECT["optional-dependencies"]
    for extra in known.keys() - {"dev"}:
        pip, install, *packages = split_command(get_install_command(extra))
        assert (pip, install) == ("pip", "install")
        pins = [TORCH_PIN] if extra in ("evaluation", "raft") else []
        assert set(map(Requirement, packages)) == set(map(Requirement, known[extra] + pins))
    both = split_command(get_install_command("lora", "train"))  # both extras include peft
    assert sum(word.startswith("peft") for word in both) == 1


def test_conditional_requirements_name_their_packages() -> None:
    """Hatchling would turn `demo-t2v[deepspeed]; MARKER` into a requirement for every system."""
    known = [line for lines in PROJECT["optional-dependencies"].values() for line in lines]
    conditional = [line.partition(";")[0] for line in known if ";" in line]
    assert conditional
    assert not [line for line in conditional if line.startswith("demo-t2v")]
    assert set(conditional) <= set(known)  # with the versions of their own extras


@pytest.mark.parametrize(
    "pins",
    [
        {"av": "16.1.0", "diffusers": "0.37.0", "torch": "2.14.1", "transformers": "5.19.0"},
        {"diffusers": "0.40.0"},
    ],
    ids=["SGLang 0.5.23", "vLLM-Omni 0.30"],
)
def test_dependencies_allow_the_pins_of_the_documented_servers(pins):
    allowed = {each.name: each.specifier for each in map(Requirement, PROJECT["dependencies"])}
    assert [name for name, version in pins.items() if version not in allowed[name]] == []


def test_repository_url_comes_from_package_metadata(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "demo_t2v-9.dist-info").mkdir()
    fields = (
        "Metadata-Version: 2.4\nName: demo-t2v\nVersion: 9\nProject-URL: Source, https://x.org/a\n"
    )
    (tmp_path / "demo_t2v-9.dist-info/METADATA").write_text(fields)
    monkeypatch.syspath_prepend(tmp_path)
    assert get_repository_url() == "https://x.org/a"


def test_install_command_in_an_uninstalled_clone(monkeypatch: pytest.MonkeyPatch) -> None:
    def find_nothing(name: str) -> None:
        raise PackageNotFoundError(name)

    for function in ("requires", "metadata"):
        monkeypatch.setattr(extras, function, find_nothing)
    assert split_command(get_install_command("train"))[2:] == ["-e", ".[train]"]
    command = split_command(get_install_command("train", "raft"))
    assert command[2:] == ["-e", ".[train,raft]", TORCH_PIN]
    assert get_repository_url() == "its repository"
    monkeypatch.setattr(extras, "version", find_nothing)  # there is no torch to keep
    assert split_command(get_install_command("raft"))[2:] == ["-e", ".[raft]"]


@pytest.mark.parametrize(
    ("installed", "pin"),
    [("2.11.0+cu126", "torch==2.11.0"), ("2.16.0.dev20270101+cpu", "torch==2.16.0.dev20270101")],
)
def test_the_command_keeps_any_installed_torch(installed, pin, monkeypatch) -> None:
    monkeypatch.setattr(extras, "version", {"torch": installed}.get)
    assert split_command(get_install_command("evaluation", "raft"))[-1] == pin


def test_guides_pin_torch_when_they_add_torchvision_and_link_to_the_rule() -> None:
    pinned_pages = set()
    for file in (ROOT / "docs").glob("*.md"):
        text = file.read_text("utf-8")
        for command in re.findall(r"pip install [^`\n]+", text):
            is_pinned = "-c constraints.txt" in command or "-r requirements.txt" in command
            assert is_pinned or not re.search(r"\[.*(raft|evaluation).*\]", command), file
            if is_pinned:
                assert "#choose-a-pytorch-build)" in text, file
                pinned_pages.add(file.stem)
    assert pinned_pages >= {"official", "reproduce", "troubleshooting"}


def test_nothing_installs_this_package_by_its_name() -> None:
    for line in ("pip install demo-t2v", "pip install 'demo-t2v[train]'", "uvx demo-t2v info"):
        assert BY_NAME.search(line)
    folders = ("src", "scripts", "configs", "docs", "spaces", "models", "tools", "benchmarks")
    endings = {".md", ".py", ".sh", ".yaml", ".txt", ".html", ".js"}
    files = [*ROOT.glob("*"), *(file for name in folders for file in (ROOT / name).rglob("*"))]
    texts = [file for file in files if file.suffix in endings or file.name == "Makefile"]
    assert len(texts) > 100
    for file in texts:
        text = file.read_text(encoding="utf-8")
        assert "demo-t2v[" not in text, file
        assert not BY_NAME.search(text), f"{file}: {BY_NAME.search(text)}"
