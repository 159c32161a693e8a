"""`make official`: downloads weights from a local mock Hub and generates three videos."""

import errno
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

import check_device
from demo_t2v.weights.convert import importer
from helpers import in_process
from helpers.http_server import serve
from helpers.hub import FolderHub, hub_at
from helpers.program import ROOT
from helpers.published_layout import DEMO, write_published
from helpers.shallow_layout import use_shallow_unet
from helpers.systems import link_or_copy, needs_posix

SMALL = "--steps 1 --frames 1 --height 64 --width 64"


@pytest.fixture
def commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[list[str]]]:
    """Yield the target's commands while a mock Hub serves small official-format weights."""
    use_shallow_unet(monkeypatch)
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
    link_or_copy(tmp_path / "prompts", ROOT / "prompts")
    make = ("make", "--dry-run", "official", f"VENV={tmp_path}/venv", f"ARGS={SMALL}")
    done = subprocess.run(make, cwd=ROOT, capture_output=True, text=True, check=True)
    recipe = done.stdout.replace("\\\n", "").splitlines()
    lines = [line.partition(" -m demo_t2v ")[2] for line in recipe]
    with serve(FolderHub) as address, hub_at(address, tmp_path):
        yield [shlex.split(line) for line in lines if line]


def fill_disk(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.slow
@needs_posix("make")
def test_make_official_downloads_and_generates(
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


def dry_run(target: str, folder: Path, *variables: str) -> list[str]:
    make = ("make", "--dry-run", target, f"VENV={folder}/venv", *variables)
    done = subprocess.run(make, cwd=ROOT, capture_output=True, text=True, check=True)
    return done.stdout.splitlines()


@needs_posix("make")
@pytest.mark.skipif(torch.accelerator.is_available(), reason="requires a machine without a GPU")
@pytest.mark.parametrize(
    ("args", "message"),
    [
        (SMALL, "No GPU found. To generate on the CPU, which takes about an hour per video, run `"),
        ("--device cuda", "Device cuda is not available."),
        ("--max-memroy 4GB", "No such option: --max-memroy"),
        ("--device cpu --steps 0", "--steps"),
        ("--device cpu --max-memory 4GB --quiet", None),
        ("device=cpu", None),
    ],
)
def test_device_and_options_are_checked_before_downloading(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    args: str,
    message: str | None,
) -> None:
    recipe = dry_run("official", tmp_path, f"ARGS={args}")
    download = next(number for number, line in enumerate(recipe) if "demo_t2v download" in line)
    _, *command = shlex.split(recipe[download - 1])
    assert command[0] == "scripts/check_device.py"
    monkeypatch.setattr(sys, "argv", command)
    if message is None:
        check_device.main()
        assert capsys.readouterr().out.startswith("Using CPU with ")
        return
    with pytest.raises(SystemExit, match="2"):
        check_device.main()
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@needs_posix("make")
def test_environment_remembers_only_a_pytorch_index(tmp_path: Path) -> None:
    index, other = "https://download.pytorch.org/whl/cpu", "https://user:token@example.org/simple"
    recipe = dry_run("demo", tmp_path, f"PIP_EXTRA_INDEX_URL={other} {index}")
    (line,) = (line for line in recipe if "pip config" in line)
    assert line.endswith(f"--site set global.extra-index-url {index}")
    assert "pip config" not in "".join(dry_run("demo", tmp_path, f"PIP_EXTRA_INDEX_URL={other}"))


@needs_posix("make")
@pytest.mark.parametrize("by_make", [True, False])
def test_environment_is_created_again_after_venv_failed(tmp_path: Path, by_make: bool) -> None:
    """Without python3-venv, venv fails after it has linked the interpreter."""
    python = tmp_path / "venv/bin/python"
    script = tmp_path / "python.sh"
    interpreter = f'{shlex.quote(sys.executable)} "$@"'
    create = f'[ "$1" = -m ] || exec {interpreter}\n{interpreter} --without-pip\n'
    script.write_text(f'{create}rm "$3/bin/activate"\nexit 1\n')
    make = ("make", python, f"VENV={tmp_path}/venv", f"PYTHON=sh {script}", "TORCH_INDEX=")
    first = make if by_make else ("sh", script, "-m", "venv", tmp_path / "venv")
    assert subprocess.run(first, cwd=ROOT, check=False).returncode
    assert python.exists() != by_make  # a retry may use another PYTHON
    script.write_text(create)
    subprocess.run(make, cwd=ROOT, check=True)
    assert python.with_name("activate").exists()
    assert "-m venv" not in "".join(dry_run("demo", tmp_path))


@needs_posix("make")
def test_conda_environment_is_used_as_it_is(tmp_path: Path) -> None:
    (tmp_path / "venv/conda-meta").mkdir(parents=True)
    (tmp_path / "venv/bin").mkdir()
    (tmp_path / "venv/bin/python").symlink_to(sys.executable)
    recipe = "".join(dry_run("demo", tmp_path))
    assert "pip install" in recipe
    assert "-m venv" not in recipe


def test_file_requirement_has_the_archive_extension_that_uv_needs() -> None:
    words = (ROOT / "requirements.txt").read_text("utf-8").split()
    assert {word[-7:] for word in words if word.startswith("file:")} == {".tar.gz"}
