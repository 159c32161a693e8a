"""Hub mirrors, offline use and single-component repositories."""

import json
import os
import shutil
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import Mock

import pytest
from huggingface_hub import constants

from demo_t2v.core import hub as hub_module
from demo_t2v.loaders.built_in import BUILT_IN
from demo_t2v.pipeline import DemoPipeline
from demo_t2v.weights.resolve import resolve
from helpers import in_process
from helpers.http_server import refuse, serve
from helpers.hub import FolderHub, hub_at
from helpers.pipelines import load_saved
from helpers.program import assert_one_line
from helpers.tiny_clip import write_tiny_clip
from helpers.variations import slow_except

COMMIT = "1" * 40


class Broken(FolderHub):
    """Answers every request with the failure named by `fault`."""

    fault = ""
    waited = False

    def do_GET(self) -> None:  # noqa: N802
        if self.fault == "silence":
            self.connection.settimeout(20)
            try:
                self.connection.recv(1)  # ends when the client gives up
            except TimeoutError:
                Broken.waited = True
        elif self.fault == "a page":
            self._send(200, {"Content-Type": "text/html"}, b"<html>Please log in.</html>")
        else:
            self._send(int(self.fault), {})

    do_HEAD = do_GET  # noqa: N815


@pytest.fixture
def cached(flat_folder: Path, tmp_path: Path) -> Path:
    """Create a snapshot of `org/name` in the Hub cache."""
    repository = tmp_path / "hf/hub/models--org--name"
    (repository / "refs").mkdir(parents=True)
    (repository / "refs/main").write_text(COMMIT)
    return Path(shutil.copytree(flat_folder, repository / "snapshots" / COMMIT))


FAULTS = ("silence", "a page", "500", "503", "429", "401", "404", "refused", "proxy", "no name")


@pytest.mark.parametrize("fault", slow_except(FAULTS, "silence", "a page", "401", "404", "refused"))
def test_cached_model_loads_without_network(
    cached: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    """Loading must not hang, even if the Hub client's timeout is very long."""
    monkeypatch.setattr(hub_module, "FALLBACK_TIMEOUT", 0.2)
    monkeypatch.setattr(Broken, "fault", fault)
    variables = {"HF_HUB_ETAG_TIMEOUT": "1500000000"}
    with ExitStack() as stack:
        if fault in ("refused", "proxy"):
            address = stack.enter_context(refuse())
            variables |= {"ALL_PROXY": address} if fault == "proxy" else {}
        else:
            address = stack.enter_context(serve(Broken))
        if fault == "no name":
            monkeypatch.setattr(socket, "getaddrinfo", _fail_dns)
        stack.enter_context(hub_at(address, tmp_path, **variables))
        assert constants.HF_HUB_ETAG_TIMEOUT == 1_500_000_000
        assert resolve("org/name").folder == cached
        assert DemoPipeline.download("org/name") == str(cached)
    assert not Broken.waited


@pytest.mark.parametrize("command", ["download", "download --to models", "generate a --model a/b"])
@pytest.mark.parametrize("scheme", ["socks", "http"])
def test_unusable_proxy_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, scheme: str
) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with refuse() as address:
        proxies = {"HTTP_PROXY": address, "ALL_PROXY": address.replace("http", scheme)}
        with hub_at(address, tmp_path, **proxies):
            done = in_process.run(tmp_path, *command.split())
    assert done.returncode
    error = done.stderr.splitlines()[-1]
    assert ("proxy URL" in error) == (scheme == "socks"), error


@pytest.mark.skipif(find_spec("socksio") is not None, reason="socksio is installed")
def test_socks5_proxy_needs_only_a_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with refuse() as url, hub_at(url, tmp_path, ALL_PROXY=url.replace("http", "socks5")):
        done = in_process.run(tmp_path, "download")
    assert "socksio" in done.stderr


def _fail_dns(*_: object, **__: object) -> None:
    raise socket.gaierror(-3, "Temporary failure in name resolution")


class Unlisted(FolderHub):
    """Returns repository info without a file list."""

    def _send_listing(self, _: Path) -> None:
        self._send(200, {}, json.dumps({"id": "org/name", "sha": COMMIT}).encode())


@pytest.fixture(scope="module")
def repositories(flat_folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a sharded model, two single components and an empty repository."""
    folder = tmp_path_factory.mktemp("hub")
    load_saved(flat_folder).save_pretrained(folder / "org/name", max_shard_size="200KB")
    shutil.copy(BUILT_IN["sprites"] / "speed.json", folder / "org/name")
    shutil.copytree(BUILT_IN["sprites"] / "vae", folder / "org/vae")
    write_tiny_clip(folder / "org/clip")
    (folder / "org/empty").mkdir()
    (folder / "org/empty/README.md").touch()
    return folder


@pytest.fixture
def hub(request: pytest.FixtureRequest, repositories: Path, tmp_path: Path) -> Iterator[Path]:
    """Serve a copy of the repositories, and yield its folder."""
    folder = shutil.copytree(repositories, tmp_path / "hub")
    base = getattr(request, "param", FolderHub)
    handler = type("Hub", (base,), {"folder": folder, "sent": []})
    with serve(handler) as address, hub_at(address, tmp_path):
        yield folder


@pytest.mark.slow
def test_sharded_model_is_downloaded_whole(hub: Path) -> None:
    assert len(list((hub / "org/name/unet").glob("*.safetensors"))) > 1
    found, source = (
        {file.relative_to(folder).as_posix() for file in folder.rglob("*") if file.is_file()}
        for folder in (resolve("org/name").folder, hub / "org/name")
    )
    assert found == {name for name in source if not name.endswith(".py")}


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize("hub", [Unlisted], indirect=True)
def test_mirror_without_file_listing_is_refused() -> None:
    with pytest.raises(ConnectionError, match="HF_ENDPOINT"):
        hub_module.download("org/name", lambda _: ["model_index.json"], lambda _: False)


TRAIN = """
task: denoiser
log_dir: run
autoencoder: org/vae
clip: org/clip
train_dataset: {type: sprites, clips: 1}
num_steps: 1
batch_size: 1
lr: 1.0e-3
num_frames: 2
regularization_weight: 0
tensorboard: off
model:
  block_out_channels: [16]
  layers_per_block: 1
  attention: [false]
  attention_head_dim: 8
  norm_num_groups: 4
"""


def test_training_accepts_single_component_repositories(hub: Path, tmp_path: Path) -> None:
    """The UNet's input and cross-attention sizes are derived from the components."""
    (tmp_path / "train.yaml").write_text(TRAIN)
    done = in_process.run(tmp_path, "train", "--config", "train.yaml")
    assert done.returncode == 0, done.stderr
    sizes = json.loads((tmp_path / "run/final/unet/config.json").read_text("utf-8"))
    vae = json.loads((hub / "org/vae/config.json").read_text("utf-8"))
    assert sizes["cross_attention_dim"] == 32
    assert sizes["in_channels"] == vae["latent_channels"]


@pytest.mark.parametrize(
    ("named", "line"),
    [
        ("autoencoder=org/clip", " org/clip ... AutoencoderKL"),
        ("autoencoder=hub/org/clip", "hub/org/clip ... AutoencoderKL"),
        ("clip=org/vae", " org/vae ... clip_text_model ... found AutoencoderKL"),
        ("clip=hub/org/vae", "hub/org/vae ... clip_text_model"),
        ("clip=org/empty", "org/empty ... diffusers model"),
        ("clip=org/removed", "org/removed ... local folder"),
    ],
)
@pytest.mark.usefixtures("hub")
def test_wrong_component_type_is_rejected(tmp_path: Path, named: str, line: str) -> None:
    (tmp_path / "train.yaml").write_text(TRAIN)
    done = in_process.run(tmp_path, "train", "--config", "train.yaml", named)
    assert_one_line(done, 2, *line.split(" ... "))
    assert not (tmp_path / "run/checkpoints").exists()


def test_interrupted_update_keeps_the_cached_model(
    cached: Path, tmp_path: Path, flat_folder: Path
) -> None:
    """The Hub has a newer commit, but the download stops halfway through the weights."""

    class Half(FolderHub):
        folder = flat_folder
        sent = []  # noqa: RUF012

        def content(self, file: Path) -> bytes:
            content = super().content(file)
            return content[: len(content) // 2] if file.suffix == ".safetensors" else content

    with serve(Half) as address, hub_at(address, tmp_path):
        assert resolve("org/name").folder == cached
    assert Half.sent
    with hub_at(address, tmp_path, HF_HUB_OFFLINE="1"):
        assert resolve("org/name").folder == cached


class Gated(FolderHub):
    """Lists the files, but serves none."""

    def _send_file(self, *_) -> None:
        self._send(401, {"X-Error-Code": "GatedRepo"})


@pytest.mark.parametrize("flag", ["--model", "--lora"])
def test_gated_repository_asks_for_a_login(flag, tmp_path, monkeypatch):
    for name in ("model_index.json", "pytorch_lora_weights.safetensors"):
        (tmp_path / name).touch()
    monkeypatch.setattr(Gated, "folder", tmp_path, raising=False)
    with serve(Gated) as address, hub_at(address, tmp_path):
        done = in_process.run(tmp_path, "generate", "a dog runs", flag, "org/name")
    assert_one_line(done, 2, "org/name is a gated repository", "`hf auth login`")


def test_reading_a_header_gives_up_on_a_silent_server(tmp_path, monkeypatch):
    monkeypatch.setattr(Broken, "fault", "silence")
    with (
        serve(Broken) as address,
        hub_at(address, tmp_path, HF_HUB_DOWNLOAD_TIMEOUT="1"),
        pytest.raises(Exception, match="timed out"),
    ):
        hub_module.Repository("org/name", COMMIT, ()).read_header("model.safetensors")


def test_blocked_xet_server_names_the_variable(flat_folder, tmp_path, monkeypatch):
    error = RuntimeError("Data processing error: CAS Client Error: 401 Unauthorized")
    monkeypatch.setattr(hub_module.Repository, "download", Mock(side_effect=error))
    monkeypatch.setattr(FolderHub, "folder", flat_folder, raising=False)
    with serve(FolderHub) as address, hub_at(address, tmp_path):
        done = in_process.run(tmp_path, "generate", "a dog runs", "--model", "org/name")
    assert "set HF_HUB_DISABLE_XET=1" in done.stderr


def test_cleanup_skips_an_unreadable_cache(tmp_path, monkeypatch):
    glob = Mock(side_effect=PermissionError)  # permissions do not stop root
    monkeypatch.setattr(Path, "glob", glob)
    hub_module.remove_killed_downloads("org/name", tmp_path)
    assert glob.called
