"""`make published`: downloads weights from a local mock Hub and generates three videos."""

import errno
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from demo_t2v.model_zoo.convert import importer
from helpers import in_process
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at
from helpers.program import ROOT
from helpers.published_layout import DEMO, write_published

SMALL = "--steps 1 --frames 1 --height 64 --width 64"


@pytest.fixture
def commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[list[str]]]:
    """Yield the target's commands while a mock Hub serves small official-format weights."""
    repositories = {
        "ali-vilab/modelscope-damo-text-to-video-synthesis": (
            "VQGAN_autoencoder.pth",
            "open_clip_pytorch_model.bin",
        ),
        "Ryan-PR/DEMO": DEMO,
    }
    monkeypatch.setattr(FolderHub, "folder", tmp_path / "hub", raising=False)
    monkeypatch.setattr(FolderHub, "sent", [], raising=False)
    for repository, names in repositories.items():
        (FolderHub.folder / repository).mkdir(parents=True)
        write_published(FolderHub.folder / repository, *names)
    (tmp_path / "prompts").symlink_to(ROOT / "prompts")
    make = ("make", "--dry-run", "published", f"VENV={tmp_path}/venv", f"ARGS={SMALL}")
    done = subprocess.run(make, cwd=ROOT, capture_output=True, text=True, check=True)
    recipe = done.stdout.replace("\\\n", "").splitlines()
    lines = [line.partition(" -m demo_t2v ")[2] for line in recipe]
    with serve(FolderHub) as address, hub_at(address, tmp_path):
        yield [shlex.split(line) for line in lines if line]


def fill_disk(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


def test_make_published_downloads_and_generates(
    tmp_path: Path, commands: list[list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    download, generate = commands
    done = in_process.run(tmp_path, *generate)
    assert done.returncode == 2
    assert "models/demo" in done.stderr
    done = in_process.run(tmp_path, *download)
    assert done.returncode == 0, done.stderr
    assert len(done.stdout.splitlines()) == 4
    with monkeypatch.context() as patch:
        patch.setattr(importer, "save_file", fill_disk)
        done = in_process.run(tmp_path, *generate)
    assert done.returncode == 2
    assert "Not enough disk space" in done.stderr
    assert "to convert models/demo" in done.stderr
    made = in_process.run(tmp_path, *generate)
    assert made.returncode == 0, made.stderr
    names = [Path(line).stem for line in made.stdout.splitlines()]
    assert [name[:12] for name in names] == ["1-slow-motio", "2-an-old-man", "3-jockeys-ra"]
    assert made.stderr.startswith("3 generated (")
