"""`demo-t2v download --to FOLDER`, which `models/download.sh` runs."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from huggingface_hub import constants

from demo_t2v.model_zoo.convert import folder_download
from demo_t2v.model_zoo.convert.download import resolve_official_paths
from helpers import in_process
from helpers.http_server import refuse, serve
from helpers.hub import FolderHub, hub_at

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
    assert "into models/modelscopet2v; demo.pth, motion_encoder.pth from " in done.stderr
    hub.cut = ""
    hub.sent.clear()
    done = in_process.run(tmp_path, *DOWNLOAD)
    assert done.returncode == 0, done.stderr
    assert [name for name, _ in hub.sent] == ["open_clip_pytorch_model.bin", *FILES["demo"][1]]
    assert hub.sent[0][1] > 0
    stored = [f"models/modelscopet2v/{name}" for name in FILES["modelscopet2v"][1]]
    stored += [f"models/DEMO/{name}" for name in FILES["demo"][1]]
    assert done.stdout.splitlines() == stored
    for file in map(Path, stored):
        assert (tmp_path / file).read_text() == file.name * 100
    hub.sent.clear()
    with refuse() as address, hub_at(address, tmp_path / "other"):
        done = in_process.run(tmp_path, *DOWNLOAD)
        assert (done.returncode, done.stdout.splitlines(), hub.sent) == (0, stored, [])
        Path(tmp_path, stored[0]).unlink()
        done = in_process.run(tmp_path, *DOWNLOAD)
    assert done.returncode == 2
    assert "Try again, or put text2video_pytorch_model.pth, " in done.stderr.splitlines()[-1]


def test_full_disk_is_reported_before_downloading(
    tmp_path: Path, hub: type[Hub], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        folder_download.shutil, "disk_usage", lambda _: SimpleNamespace(free=10_000)
    )
    done = in_process.run(tmp_path, *DOWNLOAD)
    assert done.returncode == 2
    line = "demo-t2v: The weights need another 0.0 GB in models, but only 0.0 GB are free. "
    assert done.stderr.splitlines()[-1].startswith(line)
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
    assert [found[0], *found[2:]] == [str(clone), "", own]  # `own` may be another model
    assert (
        Path(found[1]).read_bytes() == (hub.folder / "Ryan-PR/DEMO/motion_encoder.pth").read_bytes()
    )
