"""The parts of `make parity` that need no official code."""

import math
import re
import shutil
import subprocess
import sys

import pytest

from helpers.golden import DATA
from helpers.program import ROOT
from helpers.systems import needs_posix
from parity import check_clone, compare
from parity.table import CHECKS, print_table


@pytest.fixture
def clone(tmp_path):
    for name in check_clone.FILES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    return tmp_path


@needs_posix("make")
@pytest.mark.parametrize("folder", ["", "it's missing", "."])
def test_wrong_folder_gets_the_clone_command_before_installing(folder, tmp_path):
    variables = f"OFFICIAL={folder}", f"VENV={tmp_path}/venv", f"PYTHON={sys.executable}"
    make = ["make", "--jobs=2", "parity", *variables]
    done = subprocess.run(make, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "git clone https://github.com/PR-Ryan/DEMO" in done.stderr
    assert not (tmp_path / "venv").exists()


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_other_commit_and_local_changes_get_a_warning(clone, monkeypatch, capsys):
    def check():
        assert check_clone.main(str(clone)) == 0
        return capsys.readouterr().err

    assert re.search("unknown commit.*3f923e9", check())
    git = ["git", "-c", "user.name=A", "-c", "user.email=a@example.com", "-c", "commit.gpgsign=no"]
    for words in ("init", "add .", "commit -m first", "rev-parse --short=7 HEAD"):
        commit = subprocess.check_output([*git, *words.split()], cwd=clone, text=True).strip()
    assert re.search(f"{commit}.*3f923e9", check())
    monkeypatch.setattr(check_clone, "COMMIT", commit)
    assert check() == ""
    (clone / "train.py").write_text("pass", encoding="utf-8")
    assert "uncommitted changes" in check()


def test_every_stored_output_is_in_one_row():
    for name, tensors in compare.read_recordings(DATA).items():
        for key in tensors:
            rows = [row for row in CHECKS if row.file == name and re.fullmatch(row.pattern, key)]
            assert len(rows) == (0 if key.endswith(".noise") else 1), key


@pytest.mark.parametrize("side", [0, 1], ids=["ours", "stored"])
@pytest.mark.parametrize("fault", ["scale", "nan", "shape", "missing"])
def test_one_wrong_tensor_fails_its_row(side, fault, capsys):
    sides = [compare.read_recordings(DATA) for _ in range(3)]
    tensor = sides[side]["unet_small"].pop("eot_attention.07")
    wrong = {"scale": tensor * 1.0002, "nan": tensor * math.nan, "shape": tensor[None]}
    if fault in wrong:
        sides[side]["unet_small"]["eot_attention.07"] = wrong[fault]
    assert not print_table(*sides)
    (row,) = re.findall(".*FAILED", capsys.readouterr().out)
    assert "attention maps" in row


@pytest.mark.parametrize(("levels", "code"), [(1, 0), (2, 1)])
def test_exit_code_is_1_above_a_limit(levels, code, monkeypatch):
    ours = compare.read_recordings(DATA)
    ours["chain"]["quick.frames"] = ours["chain"]["quick.frames"].clamp(min=levels) - levels
    monkeypatch.setattr(compare, "OUT", DATA)
    monkeypatch.setattr(compare, "record_official", lambda _: None)
    monkeypatch.setattr(compare, "run_ours", lambda: ours)
    assert compare.main("clone") == code


def test_unpatched_comparison_prints_each_step_and_has_no_limit(clone, monkeypatch, capsys):
    def record(name, _clone, out, *options):
        assert (name, options) == ("training", ("--without-patches",))
        out.mkdir()
        shutil.copy(DATA / "training.safetensors", out)

    ours = compare.read_recordings(DATA)["training"]
    for key, factor in {"0.unet": 1.25, "2.motion_encoder": 0.6}.items():
        ours[f"clipped_gradient.{key}"] = factor * ours[f"clipped_gradient.{key}"]
    monkeypatch.setattr(compare, "OUT", clone)
    monkeypatch.setattr(compare, "PACKAGES", clone)
    monkeypatch.setattr(compare, "run_recorder", record)
    monkeypatch.setattr(compare, "run_training", lambda _: ours)
    monkeypatch.setattr("logging.disable", lambda _: None)
    assert compare.main(str(clone), "--without-patches") == 0
    assert re.findall(r"\d+%", capsys.readouterr().out) == ["25%", "0%", "0%", "0%", "0%", "40%"]


def test_unpatched_comparison_needs_the_clone_and_its_packages(clone, monkeypatch, capsys):
    monkeypatch.setattr(compare, "PACKAGES", clone / "missing")
    assert compare.main(str(clone / "missing"), "--without-patches") == 2
    assert "git clone" in capsys.readouterr().err
    with pytest.raises(SystemExit, match="2"):
        compare.main(str(clone), "--without-patches")
    assert "Run `make parity` once" in capsys.readouterr().err
