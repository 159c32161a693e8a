"""Resolving model names to folders and to repositories on a local mock Hub."""

import gc
import json
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import ClassVar

import pytest
import torch
from huggingface_hub import constants

from demo_t2v.core.errors import ModelError, UserError
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.loaders.lora.files import find_lora_file
from demo_t2v.loaders.motion_tokens import find_motion_token_file
from demo_t2v.loaders.sources import find_file
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.convert.files import (
    BASE_REPOSITORY,
    DEMO_REPOSITORY,
    OfficialFiles,
)
from demo_t2v.weights.resolve import resolve, resolve_component
from helpers import in_process
from helpers.diffusers_folder import write_text_to_video_folder
from helpers.http_server import refuse, serve
from helpers.hub import FolderHub, hub_at
from helpers.pipelines import differ, latents_of, load_saved
from helpers.program import assert_one_line, slashes
from helpers.systems import needs_symlinks


@pytest.mark.parametrize("name", ["", "nowhere", "../nowhere", "a/b/c", "a b/c", "/no/where"])
def test_unknown_model_name_is_rejected(name: str) -> None:
    with pytest.raises(ModelError, match=r"was not found\. Use a built-in .* folder .* or a Hub"):
        resolve(name)


def config_file(source: str) -> Path:
    return find_file(source, "model", ["config.json"])


@needs_symlinks
@pytest.mark.parametrize("name", ["org", "org/folder", "org/file", "org/link"])
@pytest.mark.parametrize(
    "find",
    [
        find_lora_file,
        find_motion_token_file,
        config_file,
        resolve,
        resolve_component,
        DemoPipeline.from_pretrained,
    ],
)
def test_existing_path_is_never_looked_up_on_the_hub(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, find: Callable[[str], object], name: str
) -> None:
    def ask(*_: object, **__: object) -> None:
        raise AssertionError("the Hub was queried")

    for function in ("huggingface_hub.snapshot_download", "diffusers.DiffusionPipeline.download"):
        monkeypatch.setattr(function, ask)
    (tmp_path / "org" / "folder").mkdir(parents=True)
    (tmp_path / "org" / "link").symlink_to("nowhere")
    (tmp_path / "org" / "file").write_text("{}")
    monkeypatch.chdir(tmp_path)
    if name == "org/file" and find in (find_lora_file, find_motion_token_file, config_file):
        assert find(name) == Path(name)  # its content is read later
        return
    with pytest.raises((UserError, OSError)) as error:
        find(name)
    assert name in slashes(error.value)


class Hub(FolderHub):
    """Answers `org/403` with status 403, and truncates demo.pth for the first `cuts` requests."""

    cuts: ClassVar[int]

    def do_GET(self) -> None:  # noqa: N802
        if refused := re.search(r"org/(\d+)", self.path):
            self.send_error(int(refused[1]))
        else:
            super().do_GET()

    do_HEAD = do_GET  # noqa: N815

    def content(self, file: Path) -> bytes:
        content = file.read_bytes()
        if self.command == "GET" and file.name == "demo.pth" and self.cuts:
            Hub.cuts -= 1
            return content[: len(content) // 2]
        return content


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[str]:
    """Serve a mock Hub that has one repository without a model, and yield its address."""
    Hub.folder, Hub.sent, Hub.cuts = tmp_path / "hub", [], 0
    (Hub.folder / "org/empty").mkdir(parents=True)
    (Hub.folder / "org/empty/README.md").touch()
    with serve(Hub) as address, hub_at(address, tmp_path):
        yield address


@pytest.mark.usefixtures("hub")
def test_hub_errors_are_reported_in_one_line(tmp_path: Path) -> None:
    for name, code, line in (
        ("org/unknown", 2, "neither"),
        ("org/na..me", 2, "neither"),
        ("org/empty", 2, "model_index.json"),
        ("org/401", 2, "401"),
        ("org/403", 2, "403 Forbidden"),
        ("org/410", 2, "410 Gone"),
        ("org/200", 1, "HF_ENDPOINT and "),
        ("org/500", 1, "not cached"),
    ):
        done = in_process.run(tmp_path, "generate", "a car", "--model", name)
        assert_one_line(done, code, f"{name} ", line)


def test_repository_loads_like_a_local_folder(flat_folder: Path, tmp_path: Path, hub: str) -> None:
    folder = Path(shutil.copytree(flat_folder, Hub.folder / "org/name"))
    shutil.copy(BUILT_IN["sprites"] / "speed.json", folder)
    (folder / "README.md").write_text("The card.")
    files = {p.relative_to(folder).as_posix() for p in folder.rglob("*") if p.is_file()}
    files -= {"README.md", "pipeline.py", "unet/demo_unet.py"}  # not needed by this package
    pipeline = load_saved("org/name")
    assert pipeline.speed_calibration is not None
    assert pipeline.config._name_or_path == "org/name"
    assert sorted(name for name, _ in Hub.sent) == sorted(files)
    Hub.sent.clear()
    stored = load_saved("org/name", local_files_only=True)
    assert not Hub.sent
    assert not differ(latents_of(stored), latents_of(load_saved(flat_folder)))
    with hub_at(hub, tmp_path / "again"):
        assert resolve("org/name").speed_calibration is not None
    assert sorted(name for name, _ in Hub.sent) == sorted(files)


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize(
    ("repository", "millions"),
    [(DEMO_REPOSITORY, [353, 353, 1685, 84]), (BASE_REPOSITORY, [353, 1411, 84])],
)
def test_official_model_is_described_before_the_download(tmp_path, repository, millions):
    done = in_process.run(tmp_path, "info", "--model", repository, "--json")
    assert (done.returncode, Hub.sent) == (0, []), done.stderr
    report = json.loads(done.stdout)
    assert [round(part["parameters"] / 1e6) for part in report["parts"]] == millions
    assert report["video"] == {"batch_size": 1, "frames": 16, "height": 256, "width": 256}
    missing = f"has not been downloaded from {BASE_REPOSITORY}."
    assert_one_line(in_process.run(tmp_path, "generate", "a", "--model", repository), 2, missing)


@pytest.mark.usefixtures("hub")
def test_official_download_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The stub files hold only the tensor that identifies DEMO, so the importer rejects them."""
    for repository, names in (
        (BASE_REPOSITORY, ("VQGAN_autoencoder.pth", "open_clip_pytorch_model.bin")),
        (DEMO_REPOSITORY, ("demo.pth", "motion_encoder.pth")),
    ):
        (Hub.folder / repository).mkdir(parents=True)
        for name in names:
            torch.save({"middle_block.4.bias": torch.zeros(9)}, Hub.folder / repository / name)
    generate = ("generate", "a dog runs", "--model", DEMO_REPOSITORY)
    Hub.cuts = 99
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
        done = in_process.run(tmp_path, "download", "demo")
    assert (done.returncode, Hub.sent) == (2, [])
    assert "but only 1.0 kB is free" in done.stderr.splitlines()[-1]
    monkeypatch.setattr(constants, "DOWNLOAD_CHUNK_SIZE", 100)  # a partial chunk is discarded
    done = in_process.run(tmp_path, "download", "demo")
    assert done.returncode == 2, done.stderr
    assert done.stderr.splitlines()[-1].startswith("demo-t2v: Could not download demo.pth (")
    assert f"{BASE_REPOSITORY} license: CC BY-NC 4.0" in done.stderr
    assert_one_line(in_process.run(tmp_path, *generate), 2, "demo.pth", "`demo-t2v download demo`")
    Hub.cuts, Hub.sent = 1, []
    done = in_process.run(tmp_path, "download", "demo")
    assert done.returncode == 0, done.stderr
    names, starts = zip(*Hub.sent, strict=True)  # complete files are not requested again
    assert names == ("demo.pth", "demo.pth", "motion_encoder.pth")
    assert starts[1] > 0  # the partial file is resumed
    for command in (generate, ("convert", DEMO_REPOSITORY, "new")):
        done = in_process.run(tmp_path, *command)
        assert_one_line(done, 2, "demo.pth: ", "video UNet", "input_blocks")
    stored = Path(constants.HF_HUB_CACHE)
    files = OfficialFiles.find(Hub.folder / DEMO_REPOSITORY)  # contains only DEMO's files
    assert files
    assert [stored in file.parents for file in files] == [False, True, True, False]
    (cached,) = stored.rglob("demo.pth")
    damaged = cached.resolve()
    gc.collect()  # Windows cannot truncate a file that this process still maps
    damaged.write_bytes(b"")
    removal = f". Delete {damaged}" if cached.is_symlink() else "rename this one"
    line = f"{removal} and run `demo-t2v download`"
    assert_one_line(in_process.run(tmp_path, *generate), 2, "demo.pth is empty", line)
    damaged.unlink()
    assert in_process.run(tmp_path, "download", "demo").returncode == 0
    assert cached.stat().st_size > 0


def test_offline_errors_are_reported_in_one_line(tmp_path: Path) -> None:
    """Requests are not retried, which would print more lines and take half a minute."""
    adapter = ("generate", "a car", "--lora", "mine/adaptr")
    with refuse() as address:
        for variables in ({}, {"ALL_PROXY": address}, {"HF_HUB_OFFLINE": "1"}):
            with hub_at(address, tmp_path, **variables):
                done = in_process.run(tmp_path, *adapter)
                assert_one_line(done, 1, "mine/adaptr", "not cached")
        with hub_at(address, tmp_path):
            done = in_process.run(tmp_path, "generate", "a car", "--model", "org/any")
            assert_one_line(done, 1, "org/any ", "not be downloaded")
            done = in_process.run(tmp_path, "download")
    assert done.returncode == 2
    last = done.stderr.splitlines()[-1]
    for name in ("demo.pth", "motion_encoder.pth", "VQGAN_autoencoder.pth", "open_clip_pytorch"):
        assert name in last
    assert "https://huggingface.co/Ryan-PR/DEMO" in last


@pytest.mark.usefixtures("hub")
def test_convert_downloads_only_a_supported_diffusers_model(tmp_path: Path) -> None:
    unet, _, vae = write_text_to_video_folder(Hub.folder / "org/name")
    shutil.copytree(Hub.folder / "org/name", Hub.folder / "org/other")
    components = {
        "unet": ["diffusers", "UNet3DConditionModel"],
        "vae": ["diffusers", "AutoencoderKL"],
        "scheduler": ["diffusers", "DDIMScheduler"],
        "text_encoder": ["transformers", "CLIPTextModel"],
    }
    for name, kind in (("org/name", "TextToVideoSDPipeline"), ("org/other", "WanPipeline")):
        index = components | {"_class_name": kind}
        (Hub.folder / name / "model_index.json").write_text(json.dumps(index))
    done = in_process.run(tmp_path, "convert", "org/other", "new")
    assert_one_line(done, 2, "org/other is a WanPipeline, but only a TextToVideoSDPipeline")
    assert Hub.sent == [("model_index.json", 0)]

    done = in_process.run(tmp_path, "convert", "org/name", "new")
    assert done.returncode == 0, done.stderr
    converted = DemoPipeline.from_pretrained(tmp_path / "new")
    assert torch.equal(converted.unet.conv_in.weight, unet.conv_in.weight)
    torch.testing.assert_close(converted.vae.state_dict(), vae.state_dict(), rtol=0, atol=0)
