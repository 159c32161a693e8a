"""The repository and the sdist contain the project's files, and none of a user's."""

import shutil
import subprocess
import tomllib

import pytest

from helpers.ignored_files import list_unignored_files
from helpers.program import ROOT

pytestmark = pytest.mark.skipif(
    not (shutil.which("git") and (ROOT / ".git").exists()), reason="needs a git clone"
)
USER_FILES = """.env clips/gallop.txt my-clips/captions.csv try.yaml weights/i3d.pt demo.json hosts
    reports/vbench/report.md data/MSRVTT/videos/video0.mp4 data/UCF-101/a/b.avi data/prompt700.txt
    data/webvid-val/1.mp4 data/webvid/videos/1066674784.mp4 data/webvid/captions.csv horse.gif
    models/demo/demo.pth mcm/adapter.json features/a.npy for-vbench/a.mp4 served/model_index.json"""


def list_tracked_files(*options):
    command = ["git", "ls-files", "--cached", *options]
    return subprocess.check_output(command, cwd=ROOT, encoding="utf-8").splitlines()


def test_no_tracked_file_is_ignored():
    assert list_tracked_files("--ignored", "--exclude-per-directory=.gitignore") == []


def test_downloads_and_outputs_of_the_guides_are_ignored(tmp_path):
    for name in (*USER_FILES.split(), "configs/mine.yaml"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert list_unignored_files(tmp_path) == [".gitignore", "configs/mine.yaml"]


def test_sdist_lists_every_tracked_file_except_the_ci_setup():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    patterns = project["tool"]["hatch"]["build"]["targets"]["sdist"]["include"]
    listed = list_tracked_files("--ignored", *(f"--exclude={pattern}" for pattern in patterns))
    others = {name.partition("/")[0] for name in {*list_tracked_files()} - {*listed}}
    added_by_hatchling = {".gitignore", "LICENSE", "README.md", "pyproject.toml"}
    assert others - added_by_hatchling == {".ci", ".github"}
