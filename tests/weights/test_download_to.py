"""`demo-t2v download --to FOLDER`, which `models/download.sh` runs."""

import os
import shutil
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from filelock import FileLock
from huggingface_hub import constants

from demo_t2v.core.errors import UserError
from demo_t2v.core.hub import download
from demo_t2v.loaders.hub_download import HubModel
from demo_t2v.weights.convert import folder_download
from demo_t2v.weights.convert.download import resolve_official_paths
from helpers import in_process
from helpers.http_server import refuse, serve
from helpers.hub import FolderHub, hub_at
from helpers.program import slashes
from helpers.raft_server import WEIGHTS, raft_server
from helpers.systems import has_symlinks, needs_posix

REPOSITORY = "modelscope-damo-text-to-video-synthesis"
FILES = {
    "modelscopet2v": (
        f"ali-vilab/{REPOSITORY}",
        ("text2video_pytorch_model.pth", "VQGAN_autoencoder.pth", "open_clip_pytorch_model.bin"),
    ),
    "demo": ("Ryan-PR/DEMO", ("demo.pth", "motion_encoder.pth")),
}
"""The official files by destination folder."""


class Hub(FolderHub):
    """Serves small stand-ins for both official repositories, truncating the file named `cut`."""

    cut = ""

    def content(self, file: Path) -> bytes:
        whole = super().content(file)
        return whole[:500] if file.name == self.cut else whole


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[type[Hub]]:
    monkeypatch.setattr(Hub, "folder", tmp_path / "hub", raising=False)
    monkeypatch.setattr(Hub, "sent", [], raising=False)
    for repository, names in FILES.values():
        (Hub.folder / repository).mkdir(parents=True)
        for name in names:
            (Hub.folder / repository / name).write_text(name * 100)
    with serve(Hub) as address, hub_at(address, tmp_path):
        monkeypatch.setattr(constants, "DOWNLOAD_CHUNK_SIZE", 100)
        yield Hub


DOWNLOAD = ("download", "base", "demo", "--to", "models")


def test_download_uses_the_official_layout_and_resumes(tmp_path: Path, hub: type[Hub]) -> None:
    """Partial files are resumed, and complete files are not downloaded again."""
    (tmp_path / "models/DEMO").mkdir(parents=True)  # as left by `git clone` without Git LFS
    (tmp_path / "models/DEMO/demo.pth").write_text("version https://git-lfs.github.com/spec/v1")
    hub.cut = "open_clip_pytorch_model.bin"
    done = in_process.run(tmp_path, *DOWNLOAD)
    assert done.returncode == 2
    assert slashes(done.stderr).endswith(f"{REPOSITORY} into models/modelscopet2v.\n")
    assert [name for name, _ in hub.sent[-2:]] == [*FILES["demo"][1]]  # despite the failure
    hub.cut = ""
    hub.sent.clear()
    done = in_process.run(tmp_path, *DOWNLOAD)
    assert done.returncode == 0, done.stderr
    assert [name for name, _ in hub.sent] == ["open_clip_pytorch_model.bin"]
    assert hub.sent[0][1] > 0
    stored = [f"models/modelscopet2v/{name}" for name in FILES["modelscopet2v"][1]]
    stored += [f"models/DEMO/{name}" for name in FILES["demo"][1]]
    assert slashes(done.stdout).lower().splitlines() == [file.lower() for file in stored]
    paths = [*map(Path, done.stdout.splitlines())]
    assert all((tmp_path / path).is_file() for path in paths)  # checks the case if the disk does
    for file in map(Path, stored):
        assert (tmp_path / file).read_text("utf-8") == file.name * 100
    hub.sent.clear()
    with refuse() as address, hub_at(address, tmp_path / "other"):
        done = in_process.run(tmp_path, *DOWNLOAD)
        assert (done.returncode, [*map(Path, done.stdout.splitlines())], hub.sent) == (0, paths, [])
        Path(tmp_path, stored[0]).unlink()
        done = in_process.run(tmp_path, *DOWNLOAD)
    assert done.returncode == 2
    assert (
        "following files manually: text2video_pytorch_model.pth, " in done.stderr.splitlines()[-1]
    )


@pytest.mark.parametrize("kind", ["larger", "smaller", "link", "broken link", "folder"])
def test_own_files_are_never_overwritten(tmp_path: Path, hub: type[Hub], kind: str) -> None:
    if "link" in kind and not has_symlinks():
        pytest.skip("tests a POSIX feature: symlinks")
    own, elsewhere = tmp_path / "models/demo/demo.pth", tmp_path / "mine.pth"
    own.parent.mkdir(parents=True)
    if kind == "folder":
        own.mkdir()
    elif "link" in kind:
        own.symlink_to(elsewhere)
    if kind in ("larger", "smaller", "link"):
        own.write_text("days of training" * (1 if kind == "smaller" else 100))
    before = own.lstat()
    done = in_process.run(tmp_path, *DOWNLOAD)
    assert (done.returncode, hub.sent) == (2, [])
    line = slashes(done.stderr.splitlines()[-1])
    assert "models/demo/demo.pth already exists" in line
    assert "Rename it" in line
    assert (own.lstat().st_ino, own.lstat().st_mtime_ns) == (before.st_ino, before.st_mtime_ns)


@pytest.mark.parametrize("options", [(), ("--to", "models")])
@pytest.mark.usefixtures("hub")
def test_downloads_are_synced(tmp_path, monkeypatch, options) -> None:
    synced = set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    assert in_process.run(tmp_path, "download", "demo", *options).returncode == 0
    (file,) = (tmp_path / ("models" if options else "hf")).rglob("demo.pth")
    assert file.stat().st_ino in synced


def write_blob(cache: Path, name: str, minutes: int, repository: str = "Ryan-PR--DEMO") -> Path:
    file = cache / f"models--{repository}/blobs" / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("half")
    os.utime(file, (time.time() - 60 * minutes,) * 2)
    return file


@pytest.mark.parametrize("options", [(), ("--to", "models")])
@pytest.mark.parametrize("minutes", [1, 6])
@pytest.mark.usefixtures("hub")
def test_killed_download_does_not_fill_the_disk(tmp_path, monkeypatch, options, minutes) -> None:
    killed = write_blob(tmp_path / "hf/hub", "a.1.incomplete", minutes)
    usage = shutil.disk_usage(tmp_path)
    full = usage._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: full if killed.exists() else usage)
    done = in_process.run(tmp_path, "download", "demo", *options)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("is_running", [False, True])
def test_model_download_on_a_full_disk_deletes_only_idle_files(
    tmp_path, monkeypatch, hub, is_running
) -> None:
    """Another machine's download holds no lock here, but writes during the wait."""
    files = {"config.json": "{}", "diffusion_pytorch_model.safetensors": "weights"}
    for name, text in files.items():
        (hub.folder / "Ryan-PR/DEMO" / name).write_text(text)
    partial = write_blob(tmp_path / "custom", "a.1.incomplete", 0)

    def wait(seconds: float) -> None:
        os.utime(partial, None if is_running else (time.time() - seconds,) * 2)

    monkeypatch.setattr("demo_t2v.core.hub.time", SimpleNamespace(sleep=wait))
    usage = shutil.disk_usage(tmp_path)
    full = usage._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: full if partial.exists() else usage)
    model = HubModel("Ryan-PR/DEMO", ["config.json"], options={"cache_dir": tmp_path / "custom"})
    with pytest.raises(UserError, match="Not enough disk") if is_running else nullcontext():
        model.read_large_download()
    assert partial.exists() == is_running


@pytest.mark.usefixtures("hub")
def test_only_abandoned_downloads_of_the_repository_are_deleted(tmp_path) -> None:
    cache = tmp_path / "custom"
    killed = write_blob(cache, "a.1.incomplete", 6)
    kept = [
        write_blob(cache, "recent.1.incomplete", 4),
        write_blob(cache, "locked.1.incomplete", 6),
        write_blob(cache, "resumable.incomplete", 6),
        write_blob(cache, "a.1.incomplete", 6, "other--model"),
    ]
    with FileLock(cache / ".locks/models--Ryan-PR--DEMO/locked.lock"):
        download("Ryan-PR/DEMO", lambda _: ["demo.pth"], lambda _: False, cache_dir=cache)
    assert not killed.exists()
    assert all(file.exists() for file in kept)


def test_file_that_appears_during_the_download_is_kept(tmp_path: Path, hub: type[Hub]) -> None:
    files = folder_download.download_to_folder(tmp_path, dict([FILES["demo"]]))
    own = next(files).with_name("motion_encoder.pth")
    own.write_text("days of training")
    with pytest.raises(UserError, match=r"motion_encoder\.pth already exists"):
        next(files)
    assert own.read_text("utf-8") == "days of training"
    own.unlink()
    hub.sent.clear()
    assert own in folder_download.download_to_folder(tmp_path, dict([FILES["demo"]]))
    assert (own.read_text("utf-8"), hub.sent) == (own.name * 100, [])  # the download was kept too


def hide_sizes(monkeypatch: pytest.MonkeyPatch, reported: str | None) -> None:
    def send_header(self: Hub, name: str, value: str | None) -> None:
        if (self.command, name) == ("HEAD", "Content-Length"):
            value = reported
        if value is not None:
            FolderHub.send_header(self, name, value)

    monkeypatch.setattr(Hub, "send_header", send_header)


@pytest.mark.parametrize("reported", [None, "0"])
def test_files_of_unknown_size_are_downloaded_and_resumed(tmp_path, hub, monkeypatch, reported):
    hide_sizes(monkeypatch, reported)
    file = tmp_path / "demo/demo.pth"
    file.parent.mkdir()
    file.touch()  # as left by version 0.11
    monkeypatch.setattr(hub, "cut", file.name)
    assert in_process.run(tmp_path, "download", "--to", ".").returncode == 2
    hub.cut, hub.sent = "", []
    assert in_process.run(tmp_path, "download", "--to", ".").returncode == 0
    assert hub.sent == [("demo.pth", 499), ("motion_encoder.pth", 0)]
    assert file.read_text("utf-8") == file.name * 100


@pytest.mark.parametrize("destination", [("--to", "models"), ()], ids=["folder", "cache"])
def test_empty_response_is_not_kept(tmp_path, hub, destination):
    served = hub.folder / "Ryan-PR/DEMO/demo.pth"
    served.write_text("")
    done = in_process.run(tmp_path, "download", *destination)
    assert done.returncode == 2
    assert "demo.pth arrived empty" in done.stderr
    served.write_text("weights")
    done = in_process.run(tmp_path, "download", *destination)
    assert (tmp_path / done.stdout.splitlines()[2]).read_text("utf-8") == "weights"


@needs_posix("signals")
@pytest.mark.parametrize("destination", [("--to", "models"), ()], ids=["folder", "cache"])
def test_ctrl_c_stops_a_download_and_keeps_complete_files(tmp_path, hub, monkeypatch, destination):
    has_stopped = threading.Event()

    def content(self: Hub, file: Path) -> bytes:
        if (self.command, file.name) == ("GET", "demo.pth") and not has_stopped.is_set():
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            has_stopped.wait(5)
        return file.read_bytes()

    monkeypatch.setattr(hub, "content", content)
    try:
        assert in_process.run(tmp_path, "download", *destination).returncode == 130
    finally:
        has_stopped.set()
    assert not [*tmp_path.rglob("*.incomplete")]
    hub.sent.clear()
    assert in_process.run(tmp_path, "download", *destination).returncode == 0
    assert [name for name, _ in hub.sent] == [*FILES["demo"][1]]


def test_lfs_pointer_does_not_count_as_complete_when_offline(tmp_path: Path) -> None:
    for folder, (_, names) in FILES.items():
        (tmp_path / "models" / folder).mkdir(parents=True)
        for name in names:
            (tmp_path / "models" / folder / name).write_text("weights")
    (tmp_path / "models/demo/demo.pth").write_text("version https://git-lfs.github.com/spec/v1")
    with refuse() as address, hub_at(address, tmp_path):
        done = in_process.run(tmp_path, *DOWNLOAD)
    assert done.returncode == 2
    assert "Could not download Ryan-PR/DEMO (" in done.stderr.splitlines()[-1]


@pytest.mark.parametrize("destination", [("--to", "models"), ()], ids=["folder", "cache"])
@pytest.mark.parametrize(
    ("missing", "other"), [("demo", "modelscopet2v"), ("modelscopet2v", "demo")]
)
def test_unreachable_repository_does_not_block_the_other_downloads(
    tmp_path: Path, hub: type[Hub], missing: str, other: str, destination: tuple[str, ...]
) -> None:
    shutil.rmtree(hub.folder / FILES[missing][0])
    with raft_server(tmp_path) as raft:
        done = in_process.run(tmp_path, "download", "base", "demo", *destination)
    assert done.returncode == 2
    assert FILES[missing][0] in done.stderr.splitlines()[-1]
    files = [tmp_path / line for line in done.stdout.splitlines()]
    assert [file.read_text("utf-8") for file in files] == [name * 100 for name in FILES[other][1]]
    assert raft.read_bytes() == WEIGHTS


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize("content", [None, b"a proxy's login page"], ids=["offline", "corrupt"])
def test_raft_download_failure_is_an_error_only_if_requested(
    tmp_path: Path, content: bytes | None
) -> None:
    with raft_server(tmp_path, content) as raft:
        for model, code in (("base", 0), ("raft", 2)):
            done = in_process.run(tmp_path, "download", model)
            assert done.returncode == code
            for part in ("Could not download RAFT", "raft_weights=FILE", "flow=lucas_kanade"):
                assert part in done.stderr.splitlines()[-1]
    assert not any(raft.parent.iterdir())
    with raft_server(tmp_path):
        done = in_process.run(tmp_path, "download", "raft")
    assert (done.returncode, done.stdout) == (0, f"{raft}\n")


def test_destination_that_is_a_file_is_rejected(tmp_path: Path, hub: type[Hub]) -> None:
    (tmp_path / "models").touch()
    done = in_process.run(tmp_path, *DOWNLOAD)
    assert (done.returncode, hub.sent) == (2, [])
    assert "models: Cannot create this folder" in done.stderr.splitlines()[-1]


def test_full_disk_is_reported_before_downloading(
    tmp_path: Path, hub: type[Hub], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        folder_download.shutil, "disk_usage", lambda _: SimpleNamespace(free=10_000)
    )
    done = in_process.run(tmp_path, *DOWNLOAD)
    assert done.returncode == 2
    line = done.stderr.splitlines()[-1]
    assert line.startswith("demo-t2v: Not enough disk space in models. The download needs ")
    assert "B, but only 10.0 kB is free. " in line
    assert hub.sent == []
    assert in_process.run(tmp_path, "download").returncode == 0  # downloads to the Hub cache
    hub.sent.clear()
    done = in_process.run(tmp_path, "download", "--to", "models")
    assert (done.returncode, len(done.stdout.splitlines()), hub.sent) == (0, 4, [])


def test_config_paths_fall_back_to_a_clone_or_the_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hub: type[Hub]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert in_process.run(tmp_path, "download").returncode == 0
    demo, cached, own = "models/demo/demo.pth", "models/demo/motion_encoder.pth", "mine/demo.pth"
    clone = Path("models/DEMO/demo.pth")
    clone.parent.mkdir(parents=True)
    clone.touch()
    found = resolve_official_paths(f"{demo},{cached},,{own}").split(",")
    assert clone.samefile(found[0])
    assert found[2:] == ["", own]  # `own` may be another model
    assert (
        Path(found[1]).read_bytes() == (hub.folder / "Ryan-PR/DEMO/motion_encoder.pth").read_bytes()
    )
